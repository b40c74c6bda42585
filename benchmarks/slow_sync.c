/* Preload this library to lengthen each sync by SYNC_MICROSECONDS, as a slow disk does. */
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_slowly(long call, int descriptor) {
    usleep(atoi(getenv("SYNC_MICROSECONDS")));
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return sync_slowly(SYS_fsync, descriptor); }
int fdatasync(int descriptor) { return sync_slowly(SYS_fdatasync, descriptor); }

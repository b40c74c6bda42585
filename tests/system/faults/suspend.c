/* Imitates a suspended machine: the real-time and boot clocks gain a second for each byte of $SUSPEND_FILE. */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    struct stat file;
    int result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_BOOTTIME) && stat(getenv("SUSPEND_FILE"), &file) == 0)
        now->tv_sec += file.st_size;
    return result;
}

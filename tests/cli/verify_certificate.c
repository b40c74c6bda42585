/* verify LIBRARY HOST: exit with 0 if mbedtls or bearssl accepts server.pem for HOST, trusting ca.pem. */
#include <bearssl/bearssl.h>
#include <mbedtls/x509_crt.h>
#include <string.h>

static int verify_with_bearssl(mbedtls_x509_crt *server, mbedtls_x509_crt *authority, const char *host) {
    br_x509_decoder_context decoder;
    br_x509_decoder_init(&decoder, NULL, NULL);
    br_x509_decoder_push(&decoder, authority->raw.p, authority->raw.len);
    br_x509_trust_anchor anchor = {
        {authority->subject_raw.p, authority->subject_raw.len}, BR_X509_TA_CA, *br_x509_decoder_get_pkey(&decoder)};
    br_ssl_client_context client;
    br_x509_minimal_context verifier;
    br_ssl_client_init_full(&client, &verifier, &anchor, 1);
    const br_x509_class **chain = &verifier.vtable;
    (*chain)->start_chain(chain, host);
    (*chain)->start_cert(chain, server->raw.len);
    (*chain)->append(chain, server->raw.p, server->raw.len);
    (*chain)->end_cert(chain);
    return (*chain)->end_chain(chain);
}

int main(int count, char **arguments) {
    mbedtls_x509_crt server, authority;
    uint32_t faults;
    mbedtls_x509_crt_init(&server);
    mbedtls_x509_crt_init(&authority);
    if (count != 3 || mbedtls_x509_crt_parse_file(&server, "server.pem") || mbedtls_x509_crt_parse_file(&authority, "ca.pem"))
        return 2;
    if (strcmp(arguments[1], "bearssl") == 0)
        return verify_with_bearssl(&server, &authority, arguments[2]) != 0;
    return mbedtls_x509_crt_verify(&server, &authority, NULL, arguments[2], &faults, NULL, NULL) != 0;
}

/* Makes a TLS handshake with Mbed TLS, as firmware does. Arguments: the CA's file, a host and a port. */
#include <mbedtls/ctr_drbg.h>
#include <mbedtls/entropy.h>
#include <mbedtls/net_sockets.h>
#include <mbedtls/ssl.h>
#include <stdio.h>

int main(int count, char **arguments) {
    static mbedtls_entropy_context entropy;
    static mbedtls_ctr_drbg_context random;
    static mbedtls_x509_crt ca;
    static mbedtls_ssl_config config;
    static mbedtls_ssl_context tls;
    static mbedtls_net_context socket;
    mbedtls_entropy_init(&entropy);
    mbedtls_ctr_drbg_init(&random);
    if (count != 4 || mbedtls_ctr_drbg_seed(&random, mbedtls_entropy_func, &entropy, NULL, 0) || mbedtls_x509_crt_parse_file(&ca, arguments[1]) ||
        mbedtls_ssl_config_defaults(&config, MBEDTLS_SSL_IS_CLIENT, MBEDTLS_SSL_TRANSPORT_STREAM, MBEDTLS_SSL_PRESET_DEFAULT))
        return 2;
    mbedtls_ssl_conf_rng(&config, mbedtls_ctr_drbg_random, &random);
    mbedtls_ssl_conf_ca_chain(&config, &ca, NULL);
    mbedtls_ssl_conf_authmode(&config, MBEDTLS_SSL_VERIFY_REQUIRED);
    if (mbedtls_ssl_setup(&tls, &config) || mbedtls_ssl_set_hostname(&tls, arguments[2]) ||
        mbedtls_net_connect(&socket, arguments[2], arguments[3], MBEDTLS_NET_PROTO_TCP))
        return 2;
    mbedtls_ssl_set_bio(&tls, &socket, mbedtls_net_send, mbedtls_net_recv, NULL);
    int error = mbedtls_ssl_handshake(&tls);
    char reasons[512] = "";
    mbedtls_x509_crt_verify_info(reasons, sizeof reasons, "", mbedtls_ssl_get_verify_result(&tls));
    printf("error %d\n%s", error, reasons);
    return error != 0;
}

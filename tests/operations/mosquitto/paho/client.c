/* A Paho C client with the library's default timeouts. ../test_paho_clients.py describes its input and output. */

#include <MQTTClient.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define COMPLETION_TIMEOUT_MILLISECONDS 60000

static MQTTClient client;
static int is_v5;
static int handler_milliseconds;

static void check(int succeeded, const char *action, int code) {
    if (!succeeded) {
        printf("failed to %s: %d\n", action, code);
        _exit(1);
    }
}

static int on_message(void *context, char *topic, int topic_length, MQTTClient_message *message) {
    usleep(handler_milliseconds * 1000);
    printf("message %s %d %d %.*s\n", topic, message->qos, message->retained, message->payloadlen,
           (char *)message->payload);
    MQTTClient_freeMessage(&message);
    MQTTClient_free(topic);
    return 1;
}

static void on_connection_lost(void *context, char *cause) {
    check(0, "stay connected", 0);
}

static void connect_with_will(void) {
    MQTTClient_connectOptions options_3 = MQTTClient_connectOptions_initializer;
    MQTTClient_connectOptions options_5 = MQTTClient_connectOptions_initializer5;
    MQTTClient_willOptions will = MQTTClient_willOptions_initializer;
    will.topicName = "will";
    will.message = "gone";
    will.qos = 1;
    int code;
    if (is_v5) {
        MQTTProperties properties = MQTTProperties_initializer;
        MQTTProperty expiry = {MQTTPROPERTY_CODE_SESSION_EXPIRY_INTERVAL, {.integer4 = 3600}};
        MQTTProperties_add(&properties, &expiry);
        options_5.cleanstart = 0;
        options_5.will = &will;
        code = MQTTClient_connect5(client, &options_5, &properties, NULL).reasonCode;
    } else {
        options_3.MQTTVersion = MQTTVERSION_3_1_1;
        options_3.cleansession = 0;
        options_3.will = &will;
        code = MQTTClient_connect(client, &options_3);
    }
    check(code == MQTTCLIENT_SUCCESS, "connect", code);
}

static void subscribe(const char *filter, int qos) {
    if (is_v5) {
        int code = MQTTClient_subscribe5(client, filter, qos, NULL, NULL).reasonCode;
        check(code == qos, "subscribe", code);
    } else {
        int code = MQTTClient_subscribe(client, filter, qos);
        check(code == MQTTCLIENT_SUCCESS, "subscribe", code);
    }
}

static void publish(const char *topic, int qos, const char *payload) {
    MQTTClient_deliveryToken token;
    int size = strlen(payload);
    int code = is_v5 ? MQTTClient_publish5(client, topic, size, payload, qos, 0, NULL, &token).reasonCode
                     : MQTTClient_publish(client, topic, size, payload, qos, 0, &token);
    if (code == MQTTCLIENT_SUCCESS && qos > 0) {
        code = MQTTClient_waitForCompletion(client, token, COMPLETION_TIMEOUT_MILLISECONDS);
    }
    check(code == MQTTCLIENT_SUCCESS, "publish", code);
}

int main(int count, char **arguments) {
    setvbuf(stdout, NULL, _IOLBF, 0);
    handler_milliseconds = atoi(arguments[2]);
    is_v5 = strcmp(arguments[3], "5") == 0;
    MQTTClient_createOptions options = MQTTClient_createOptions_initializer;
    options.MQTTVersion = is_v5 ? MQTTVERSION_5 : MQTTVERSION_3_1_1;
    int code = MQTTClient_createWithOptions(&client, arguments[1], "device", MQTTCLIENT_PERSISTENCE_NONE, NULL, &options);
    check(code == MQTTCLIENT_SUCCESS, "create the client", code);
    MQTTClient_setCallbacks(client, NULL, on_connection_lost, on_message, NULL);
    connect_with_will();
    puts("done");

    char line[256], command[16], topic[100], payload[100];
    int qos;
    while (fgets(line, sizeof line, stdin)) {
        sscanf(line, "%15s %99s %d %99s", command, topic, &qos, payload);
        if (strcmp(command, "subscribe") == 0) {
            subscribe(topic, qos);
        } else {
            publish(topic, qos, payload);
        }
        puts("done");
    }
    code = MQTTClient_disconnect(client, COMPLETION_TIMEOUT_MILLISECONDS);
    check(code == MQTTCLIENT_SUCCESS, "disconnect", code);
    return 0;
}

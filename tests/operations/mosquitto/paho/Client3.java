import java.util.Scanner;
import org.eclipse.paho.client.mqttv3.*;
import org.eclipse.paho.client.mqttv3.persist.MemoryPersistence;

/** A Paho Java client for MQTT 3.1.1. ../test_paho_clients.py describes its input and output. */
public class Client3 implements MqttCallback {
    private static int handlerMilliseconds;

    public static void main(String[] arguments) throws MqttException {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> System.out.println("failed: " + error));
        handlerMilliseconds = Integer.parseInt(arguments[1]);
        var options = new MqttConnectOptions();
        options.setMqttVersion(MqttConnectOptions.MQTT_VERSION_3_1_1);
        options.setCleanSession(false);
        options.setWill("will", "gone".getBytes(), 1, false);
        var client = new MqttClient(arguments[0], "device", new MemoryPersistence());
        client.setCallback(new Client3());
        client.connect(options);
        System.out.println("done");

        var input = new Scanner(System.in);
        while (input.hasNextLine()) {
            String[] words = input.nextLine().split(" ");
            int qos = Integer.parseInt(words[2]);
            if (words[0].equals("subscribe")) {
                client.subscribe(words[1], qos);
            } else {
                client.publish(words[1], words[3].getBytes(), qos, false);
            }
            System.out.println("done");
        }
        client.disconnect();
        client.close();
    }

    public void messageArrived(String topic, MqttMessage message) throws InterruptedException {
        Thread.sleep(handlerMilliseconds);
        int retain = message.isRetained() ? 1 : 0;
        String payload = new String(message.getPayload());
        System.out.println("message " + topic + " " + message.getQos() + " " + retain + " " + payload);
    }

    public void connectionLost(Throwable cause) {
        System.out.println("failed to stay connected: " + cause);
    }

    public void deliveryComplete(IMqttDeliveryToken token) {}
}

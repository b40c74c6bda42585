import java.util.Scanner;
import org.eclipse.paho.mqttv5.client.*;
import org.eclipse.paho.mqttv5.client.persist.MemoryPersistence;
import org.eclipse.paho.mqttv5.common.*;
import org.eclipse.paho.mqttv5.common.packet.MqttProperties;

/** A Paho Java client for MQTT 5. ../test_paho_clients.py describes its input and output. */
public class Client5 implements MqttCallback {
    private static int handlerMilliseconds;

    public static void main(String[] arguments) throws MqttException {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> System.out.println("failed: " + error));
        handlerMilliseconds = Integer.parseInt(arguments[1]);
        var options = new MqttConnectionOptions();
        options.setCleanStart(false);
        options.setSessionExpiryInterval(3600L);
        options.setWill("will", new MqttMessage("gone".getBytes(), 1, false, new MqttProperties()));
        var client = new MqttClient(arguments[0], "device", new MemoryPersistence());
        client.setCallback(new Client5());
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

    public void disconnected(MqttDisconnectResponse response) {
        System.out.println("failed to stay connected: " + response);
    }

    public void mqttErrorOccurred(MqttException error) {
        System.out.println("failed: " + error);
    }

    public void deliveryComplete(IMqttToken token) {}

    public void connectComplete(boolean isReconnect, String address) {}

    public void authPacketArrived(int reasonCode, MqttProperties properties) {}
}

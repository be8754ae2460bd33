import com.hivemq.client.mqtt.MqttClient;
import com.hivemq.client.mqtt.MqttClientBuilder;
import com.hivemq.client.mqtt.MqttGlobalPublishFilter;
import com.hivemq.client.mqtt.datatypes.MqttQos;
import com.hivemq.client.mqtt.mqtt5.Mqtt5BlockingClient;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.stream.IntStream;

/** HiveMQ's client, which checks every packet strictly: a resumed session, and many messages for a shared subscription. */
public class Devices {
  static final String[] NODES = System.getenv("WARREN_TEST_MQTT").split(",");
  static final String TOP = "interop/" + System.getenv("RUN_ID");
  static final int COUNT = 2000;

  public static void main(String[] arguments) {
    try {
      session();
      shared();
      System.exit(0);
    } catch (Throwable error) {
      error.printStackTrace();
      System.exit(1);
    }
  }

  static MqttClientBuilder at(int node, String label) {
    String[] address = NODES[node % NODES.length].split(":");
    return MqttClient.builder().identifier(TOP + label).serverHost(address[0]).serverPort(Integer.parseInt(address[1]));
  }

  static void equal(Object actual, Object expected, String what) {
    if (!actual.equals(expected)) throw new AssertionError(what + ": expected " + expected + ", got " + actual);
  }

  static void session() throws Exception {
    Mqtt5BlockingClient device = at(0, "device").useMqttVersion5().buildBlocking();
    device.connectWith().sessionExpiryInterval(60).send();
    device.subscribeWith().topicFilter(TOP + "/in/#").qos(MqttQos.EXACTLY_ONCE).send();
    device.disconnect();

    var old = at(1, "old").useMqttVersion3().buildBlocking();
    old.connectWith().simpleAuth().username("guest").password("guest".getBytes()).applySimpleAuth().send();
    for (MqttQos qos : MqttQos.values()) old.publishWith().topic(TOP + "/in").qos(qos).payload(qos.name().getBytes()).send();
    old.disconnect();

    device = at(2, "device").useMqttVersion5().buildBlocking();
    try (var messages = device.publishes(MqttGlobalPublishFilter.ALL)) {
      var answer = device.connectWith().cleanStart(false).restrictions().topicAliasMaximum(4).applyRestrictions().send();
      equal(answer.isSessionPresent(), true, "Session Present");
      // A message with QoS 0 does not wait for an absent session.
      for (MqttQos qos : List.of(MqttQos.AT_LEAST_ONCE, MqttQos.EXACTLY_ONCE)) {
        var got = messages.receive();
        equal(List.of(got.getTopic().toString(), got.getQos(), new String(got.getPayloadAsBytes())), List.of(TOP + "/in", qos, qos.name()), "a message");
      }
    }
    device.disconnect();
  }

  /** The publisher uses aliases, and as much of the broker's Receive Maximum as it can. */
  static void shared() throws Exception {
    Set<String> seen = ConcurrentHashMap.newKeySet(), members = ConcurrentHashMap.newKeySet();
    CountDownLatch missing = new CountDownLatch(COUNT);
    for (int node : List.of(0, 2)) {
      var member = at(node, "member" + node).useMqttVersion5().buildAsync();
      member.connect().get();
      member.subscribeWith().topicFilter("$share/workers/" + TOP + "/jobs").qos(MqttQos.AT_LEAST_ONCE).callback(job -> {
        seen.add(new String(job.getPayloadAsBytes()));
        members.add("member" + node);
        missing.countDown();
      }).send().get();
    }
    var publisher = at(1, "publisher").useMqttVersion5().buildAsync();
    publisher.connect().get();
    var sent = IntStream.range(0, COUNT).mapToObj(number ->
        publisher.publishWith().topic(TOP + "/jobs").qos(MqttQos.fromCode(1 + number % 2)).payload(("" + number).getBytes()).send());
    CompletableFuture.allOf(sent.toArray(CompletableFuture[]::new)).get();
    missing.await();
    equal(List.of(seen.size(), members.size()), List.of(COUNT, 2), "different jobs, and members that have got one");
  }
}

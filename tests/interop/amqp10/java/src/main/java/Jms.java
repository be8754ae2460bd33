import jakarta.jms.*;
import java.net.URI;
import java.util.Arrays;
import org.apache.qpid.jms.JmsConnectionFactory;

/** Qpid JMS: a service that answers to a temporary queue, message types, acknowledgements and polling. */
public class Jms {
  static final long PATIENCE_MS = 60_000;

  public static void main(String[] arguments) throws Exception {
    Check.run(Jms::run);
  }

  static Connection connect(String options) throws JMSException {
    URI uri = URI.create(Check.URL);
    var factory = new JmsConnectionFactory("amqp://" + uri.getHost() + ":" + uri.getPort() + options);
    Connection connection = factory.createConnection("guest", "guest");
    connection.start();
    return connection;
  }

  static void run() throws Exception {
    // JMS cannot declare queues.
    var management = Official.connect().management();
    String name = management.queue(Check.name("jms")).quorum().queue().declare().name();
    requestAndReply("/queues/" + name);
    poll("/queues/" + name);
    management.queueDelete(name);
  }

  static void requestAndReply(String address) throws Exception {
    try (Connection server = connect(""); Connection client = connect("")) {
      Session serving = server.createSession();
      MessageProducer anonymous = serving.createProducer(null);
      serving.createConsumer(serving.createQueue(address)).setMessageListener(request -> {
        try {
          Message reply = serving.createTextMessage(request.getBody(String.class).toUpperCase());
          reply.setJMSCorrelationID(request.getJMSMessageID());
          anonymous.send(request.getJMSReplyTo(), reply);
        } catch (JMSException error) {
          error.printStackTrace();
        }
      });
      Session session = client.createSession();
      TemporaryQueue temporary = session.createTemporaryQueue();
      MessageConsumer replies = session.createConsumer(temporary);
      MessageProducer producer = session.createProducer(session.createQueue(address));
      for (int number = 0; number < 20; number++) {
        Message request = session.createTextMessage("order " + number);
        request.setJMSReplyTo(temporary);
        producer.send(request);
        Message reply = replies.receive(PATIENCE_MS);
        Check.equal(reply.getBody(String.class), "ORDER " + number);
        Check.equal(reply.getJMSCorrelationID(), request.getJMSMessageID());
      }
      replies.close();
      Queue gone = session.createQueue(temporary.getQueueName());
      temporary.delete();
      Check.fails(InvalidDestinationException.class, () -> session.createConsumer(gone));
      Check.fails(JMSException.class, () -> client.createSession(Session.SESSION_TRANSACTED));
    }
  }

  /** Without prefetch, each receive grants one credit, and drains it if nothing comes. */
  static void poll(String address) throws Exception {
    try (Connection connection = connect("?jms.prefetchPolicy.all=0")) {
      Session session = connection.createSession(Session.CLIENT_ACKNOWLEDGE);
      Queue queue = session.createQueue(address);
      MessageProducer producer = session.createProducer(queue);
      MapMessage order = session.createMapMessage();
      order.setDouble("price", 9.5);
      order.setIntProperty("items", 3);
      order.setJMSType("order");
      producer.send(order, DeliveryMode.PERSISTENT, 7, 600_000);
      Check.equal(session.createConsumer(queue).receive(PATIENCE_MS).getJMSRedelivered(), false);
      session.close();

      session = connection.createSession(Session.CLIENT_ACKNOWLEDGE);
      MessageConsumer consumer = session.createConsumer(queue);
      MapMessage again = (MapMessage) consumer.receive(PATIENCE_MS);
      Check.equal(again.getIntProperty("JMSXDeliveryCount"), 2);
      Check.equal(again.getDouble("price"), 9.5);
      Check.equal(again.getObjectProperty("items"), 3);
      Check.equal(again.getJMSType(), "order");
      Check.equal(again.getJMSPriority(), 7);
      Check.equal(again.getJMSExpiration(), order.getJMSExpiration());
      again.acknowledge();
      Check.equal(consumer.receiveNoWait(), null);
      Check.equal(consumer.receive(10), null);

      byte[] large = new byte[3 << 20];
      new java.util.Random(1).nextBytes(large);
      BytesMessage bytes = session.createBytesMessage();
      bytes.writeBytes(large);
      session.createProducer(queue).send(bytes);
      Check.equal(Arrays.equals(consumer.receiveNoWait().getBody(byte[].class), large), true);
    }
  }
}

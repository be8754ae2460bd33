import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.Callable;
import org.springframework.amqp.core.Message;
import org.springframework.amqp.rabbit.connection.AbstractConnectionFactory.AddressShuffleMode;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory.ConfirmType;
import org.springframework.amqp.rabbit.core.RabbitTemplate;
import org.springframework.amqp.rabbit.listener.SimpleMessageListenerContainer;
import org.springframework.amqp.rabbit.retry.MessageRecoverer;
import org.springframework.amqp.rabbit.retry.RepublishMessageRecovererWithConfirms;

/**
 * The Spring worker of workers/cases.py: a listener container with a connection of its own. A JVM is slow to start, so
 * one runs as many workers as its standard input asks for, in lines whose words are separated by tabs:
 *
 * <pre>
 * start NAME DIRECTORY ADDRESSES VHOST QUEUE defaults|guide
 * stop NAME
 * </pre>
 *
 * A message's body is the job's id, and its headers are the fields of `Job` in workers/trial.py.
 */
public class Worker {
    private final String name;
    private final Path directory;
    private final CachingConnectionFactory factory = new CachingConnectionFactory();
    private final SimpleMessageListenerContainer container = new SimpleMessageListenerContainer(factory);
    private final MessageRecoverer republisher;

    private Worker(String name, Path directory, String addresses, String vhost, String queue, String settings) {
        this.name = name;
        this.directory = directory;
        factory.setAddresses(addresses);
        factory.setAddressShuffleMode(AddressShuffleMode.NONE);
        factory.setVirtualHost(vhost);
        factory.setPublisherConfirmType(ConfirmType.SIMPLE);
        republisher = new RepublishMessageRecovererWithConfirms(new RabbitTemplate(factory), "", queue, ConfirmType.SIMPLE);

        container.setQueueNames(queue);
        if (settings.equals("guide")) {
            container.setPrefetchCount(1);
        }
        container.setMessageListener(message -> {
            try {
                work(message);
            } catch (IOException | InterruptedException error) {
                throw new IllegalStateException(error);
            }
        });
        container.afterPropertiesSet();
    }

    private void work(Message message) throws IOException, InterruptedException {
        String id = new String(message.getBody(), StandardCharsets.UTF_8);
        Map<String, Object> job = message.getMessageProperties().getHeaders();
        record("began", id);
        awaitGate(job.get("gate"));
        if (job.containsKey("is_poison")) {
            Runtime.getRuntime().halt(1);
        }

        boolean mustFail = job.containsKey("fails_once") || job.containsKey("is_parked");
        if (mustFail && directory.resolve("failed." + id).toFile().createNewFile()) {
            throw new IllegalStateException("Spring requeues a message whose listener throws");
        }

        int retries = (Integer) job.getOrDefault("retries", 0);
        if (retries > 0) {
            job.put("retries", retries - 1);
            republisher.recover(message, new IllegalStateException("to be retried"));
            record("retried", id);
            awaitGate(job.get("gate_after_retry"));
            return;
        }
        record("done", id);
    }

    private void awaitGate(Object gate) throws InterruptedException {
        while (gate != null && !Files.exists(directory.resolve("gate." + gate))) {
            Thread.sleep(20);
        }
    }

    private void record(String kind, String id) throws IOException {
        Files.writeString(directory.resolve("journal"), kind + " " + id + " " + name + "\n", StandardOpenOption.APPEND);
    }

    private Void start() {
        container.start();
        return null;
    }

    private Void stop() throws IOException {
        container.stop();
        factory.destroy();
        record("stopped", "-");
        return null;
    }

    private static void inBackground(Callable<Void> action) {
        new Thread(() -> {
            try {
                action.call();
            } catch (Exception error) {
                error.printStackTrace();
            }
        }).start();
    }

    public static void main(String[] arguments) throws IOException {
        Map<String, Worker> workers = new HashMap<>();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split("\t");
            if (words[0].equals("start")) {
                Worker worker = new Worker(words[1], Path.of(words[2]), words[3], words[4], words[5], words[6]);
                workers.put(worker.name, worker);
                inBackground(worker::start);
            } else {
                inBackground(workers.remove(words[1])::stop);
            }
        }
        Runtime.getRuntime().halt(0);
    }
}

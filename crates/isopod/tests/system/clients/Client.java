import static java.nio.charset.StandardCharsets.UTF_8;

import io.fabric8.kubernetes.api.model.ConfigMap;
import io.fabric8.kubernetes.api.model.Pod;
import io.fabric8.kubernetes.client.KubernetesClient;
import io.fabric8.kubernetes.client.KubernetesClientBuilder;
import io.fabric8.kubernetes.client.Watcher;
import io.fabric8.kubernetes.client.WatcherException;
import io.fabric8.kubernetes.client.dsl.PodResource;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.net.InetAddress;
import java.net.Socket;
import java.nio.file.Path;
import java.util.concurrent.LinkedBlockingQueue;

/** Takes one step of the test with the fabric8 client, and prints what it sees. */
final class Client {
  private static final String NAMESPACE = "clients";

  public static void main(String[] arguments) throws IOException, InterruptedException {
    try (KubernetesClient client = new KubernetesClientBuilder().build()) {
      PodResource web = client.pods().inNamespace(NAMESPACE).withName("web");
      switch (arguments[0]) {
        case "list" -> list(client);
        case "watch" -> watch(client);
        case "exec" -> exec(web, arguments[1]);
        case "upload" -> require(web.file("/files/data").upload(Path.of("sent/data")));
        case "download" -> require(web.file("/files/data").copy(Path.of("received/data")));
        case "port-forward" -> portForward(web);
        default -> throw new IllegalArgumentException(arguments[0]);
      }
    }
  }

  private static void require(boolean hasCopied) throws IOException {
    if (!hasCopied) {
      throw new IOException("the copy has failed");
    }
  }

  private static void list(KubernetesClient client) {
    for (Pod pod : client.pods().inNamespace(NAMESPACE).list().getItems()) {
      System.out.println(pod.getMetadata().getName() + " " + pod.getStatus().getPhase());
    }
  }

  private record Event(Watcher.Action action, ConfigMap note) {}

  private static void watch(KubernetesClient client) throws InterruptedException {
    // A watcher must not block, so it leaves the requests to this thread.
    var events = new LinkedBlockingQueue<Event>();
    var watcher = new Watcher<ConfigMap>() {
      @Override
      public void eventReceived(Action action, ConfigMap note) {
        events.add(new Event(action, note));
      }

      @Override
      public void onClose(WatcherException cause) {
        cause.printStackTrace();
      }
    };
    client.configMaps().inNamespace(NAMESPACE).withLabel("app", "note").watch(watcher);

    while (true) {
      Event event = events.take();
      ConfigMap note = event.note();
      System.out.println(event.action() + " " + note.getData().get("text"));

      switch (event.action()) {
        case ADDED -> client.resource(note.edit().addToData("text", "second").build()).update();
        case MODIFIED -> client.resource(note).delete();
        default -> {
          return;
        }
      }
    }
  }

  private static void exec(PodResource web, String script) {
    var stdout = new ByteArrayOutputStream();
    var stderr = new ByteArrayOutputStream();

    try (var process = web.writingOutput(stdout).writingError(stderr).exec("sh", "-c", script)) {
      int status = process.exitCode().join();
      System.out.println("stdout: " + stdout.toString(UTF_8));
      System.out.println("stderr: " + stderr.toString(UTF_8));
      System.out.println("status: " + status);
    }
  }

  private static void portForward(PodResource web) throws IOException {
    InetAddress loopback = InetAddress.getLoopbackAddress();

    try (var forward = web.portForward(8080, loopback, 0);
        var socket = new Socket(loopback, forward.getLocalPort())) {
      socket.getOutputStream().write("GET / HTTP/1.0\r\n\r\n".getBytes(UTF_8));
      System.out.print(new String(socket.getInputStream().readAllBytes(), UTF_8));
    }
  }
}

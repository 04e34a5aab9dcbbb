import io.fabric8.kubernetes.api.model.ConfigMap;
import io.fabric8.kubernetes.api.model.ConfigMapBuilder;
import io.fabric8.kubernetes.client.KubernetesClient;
import io.fabric8.kubernetes.client.KubernetesClientBuilder;
import io.fabric8.kubernetes.client.Watcher;
import io.fabric8.kubernetes.client.WatcherException;
import io.fabric8.kubernetes.client.dsl.PodResource;
import io.fabric8.kubernetes.client.http.HttpClient;
import io.fabric8.kubernetes.client.jdkhttp.JdkHttpClientFactory;
import io.fabric8.kubernetes.client.vertx5.Vertx5HttpClientFactory;
import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.SequenceInputStream;
import java.net.InetAddress;
import java.net.Socket;
import java.nio.channels.Channels;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;

/** Driver for fabric8's client. */
final class WithFabric8 extends Driver {
  /** Uses Vert.x, which is fabric8's default HTTP library. */
  private final KubernetesClient client = connect(new Vertx5HttpClientFactory());
  private final PodResource box = client.pods().withName("box");

  /**
   * The step `copy-from` reaches the pod through the JDK's HTTP library. Vert.x sometimes loses the last messages if
   * the connection closes before the client has read them all. This also happens with Kubernetes.
   */
  private final PodResource boxThroughJdk = connect(new JdkHttpClientFactory()).pods().withName("box");

  public static void main(String[] arguments) {
    new WithFabric8().serve();
  }

  private static KubernetesClient connect(HttpClient.Factory library) {
    var builder = new KubernetesClientBuilder().withHttpClientFactory(library);
    return builder.editOrNewConfig().withNamespace("default").endConfig().build();
  }

  @Override
  void perform(String step, String name, String script, Path result) throws Exception {
    switch (step) {
      case "kubeconfig" -> Files.writeString(result, client.namespaces().withName("default").get().getStatus().getPhase());
      case "apply" -> Files.writeString(result, apply(name, "1") + " " + apply(name, "2"));
      case "watch" -> Files.writeString(result, events(name));
      case "logs" -> {
        try (var log = client.pods().withName("counter").watchLog()) {
          Files.copy(log.getOutput(), result);
        }
      }
      case "exec" -> {
        var stdout = new ByteArrayOutputStream();
        var stderr = new ByteArrayOutputStream();
        try (var process = box.redirectingInput().writingOutput(stdout).writingError(stderr).exec("sh", "-c", script)) {
          process.getInput().write("hello\n".getBytes());
          process.getInput().flush();
          int code = process.exitCode().get();
          Files.writeString(result, stdout.toString() + stderr + code);
        }
      }
      case "latest" -> {
        try (var process = box.redirectingInput().redirectingOutput().exec("sh", "-c", script)) {
          saveLines(process.getOutput(), result);
        }
      }
      case "copy-to" -> {
        if (!box.file("/files/" + result).upload(SOURCE)) {
          throw new IOException("the upload failed");
        }
      }
      case "copy-from" -> boxThroughJdk.file("/files/" + SOURCE).copy(result);
      case "download" -> {
        try (var forward = box.portForward(9000, InetAddress.getLoopbackAddress(), 0);
            var socket = new Socket(forward.getLocalAddress(), forward.getLocalPort())) {
          socket.getOutputStream().write("get\n".getBytes());
          Files.copy(socket.getInputStream(), result);
        }
      }
      case "send" -> send(name);
      default -> throw new IllegalArgumentException(step);
    }
  }

  private String apply(String name, String value) {
    var map = new ConfigMapBuilder().withNewMetadata().withName(name).endMetadata().addToData("a", value).build();
    return client.resource(map).serverSideApply().getData().get("a");
  }

  private String events(String name) throws InterruptedException {
    apply(name, "1");
    var seen = new LinkedBlockingQueue<Watcher.Action>();
    var map = client.configMaps().withName(name);
    var watch = map.watch(new Watcher<ConfigMap>() {
      @Override
      public void eventReceived(Action action, ConfigMap changed) {
        seen.add(action);
      }

      @Override
      public void onClose(WatcherException cause) {
        cause.printStackTrace();
      }
    });
    try (watch) {
      var first = seen.take();
      apply(name, "2");
      map.delete();
      return first + " " + seen.take() + " " + seen.take();
    }
  }

  /** The client does not pass on the end of its input, so this closes the forward once the input is read. */
  private void send(String name) throws IOException, InterruptedException {
    var isRead = new CountDownLatch(1);
    var input = new SequenceInputStream(new ByteArrayInputStream((name + "\n").getBytes()), Files.newInputStream(SOURCE)) {
      @Override
      public int read(byte[] bytes, int offset, int length) throws IOException {
        int count = super.read(bytes, offset, length);
        if (count < 0) {
          isRead.countDown();
        }
        return count;
      }
    };
    var forward = box.portForward(9000, Channels.newChannel(input), null);
    isRead.await();
    forward.close();
  }
}

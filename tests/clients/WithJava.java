import io.kubernetes.client.Copy;
import io.kubernetes.client.Exec;
import io.kubernetes.client.PodLogs;
import io.kubernetes.client.PortForward;
import io.kubernetes.client.custom.V1Patch;
import io.kubernetes.client.openapi.ApiClient;
import io.kubernetes.client.openapi.ApiException;
import io.kubernetes.client.openapi.JSON;
import io.kubernetes.client.openapi.apis.CoreV1Api;
import io.kubernetes.client.openapi.models.V1ConfigMap;
import io.kubernetes.client.openapi.models.V1ConfigMapList;
import io.kubernetes.client.openapi.models.V1ObjectMeta;
import io.kubernetes.client.util.Config;
import io.kubernetes.client.util.generic.GenericKubernetesApi;
import io.kubernetes.client.util.generic.options.ListOptions;
import io.kubernetes.client.util.generic.options.PatchOptions;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;

/** Driver for the official Java client. */
final class WithJava extends Driver {
  private final ApiClient client;
  private final GenericKubernetesApi<V1ConfigMap, V1ConfigMapList> maps;

  private WithJava(ApiClient client) {
    this.client = client;
    maps = new GenericKubernetesApi<>(V1ConfigMap.class, V1ConfigMapList.class, "", "v1", "configmaps", client);
  }

  public static void main(String[] arguments) throws IOException {
    new WithJava(Config.fromConfig(System.getenv("KUBECONFIG")).setReadTimeout(0)).serve();
  }

  @Override
  void perform(String step, String name, String script, Path result) throws Exception {
    switch (step) {
      case "kubeconfig" -> Files.writeString(result, new CoreV1Api(client).readNamespace("default").execute().getStatus().getPhase());
      case "apply" -> Files.writeString(result, apply(name, "1") + " " + apply(name, "2"));
      case "watch" -> {
        apply(name, "1");
        try (var watch = maps.watch("default", new ListOptions().fieldSelector("metadata.name=" + name))) {
          var first = watch.next().type;
          apply(name, "2");
          maps.delete("default", name).throwsApiException();
          Files.writeString(result, first + " " + watch.next().type + " " + watch.next().type);
        }
      }
      case "logs" -> Files.copy(new PodLogs(client).streamNamespacedPodLog("default", "counter", "counter"), result);
      case "exec" -> {
        var process = start(script);
        var stdout = process.getInputStream();
        var stderr = process.getErrorStream();
        process.getOutputStream().write("hello\n".getBytes());
        Files.writeString(result, new String(stdout.readAllBytes()) + new String(stderr.readAllBytes()) + process.waitFor());
      }
      case "latest" -> {
        var process = start(script);
        saveLines(process.getInputStream(), result);
        process.destroy();
      }
      case "copy-to" -> new Copy(client).copyFileToPod("default", "box", "box", SOURCE, Path.of("/files/" + result));
      case "copy-from" -> new Copy(client).copyFileFromPod("default", "box", "box", "/files/" + SOURCE, result);
      case "download" -> {
        try (var forward = new PortForward(client).forward("default", "box", List.of(9000))) {
          var answer = forward.getInputStream(9000);
          forward.getOutboundStream(9000).write("get\n".getBytes());
          Files.copy(answer, result);
        }
      }
      case "send" -> {
        try (var forward = new PortForward(client).forward("default", "box", List.of(9000))) {
          forward.getOutboundStream(9000).write((name + "\n").getBytes());
          Files.copy(SOURCE, forward.getOutboundStream(9000));
        }
      }
      default -> throw new IllegalArgumentException(step);
    }
  }

  private String apply(String name, String value) throws ApiException {
    var map = new V1ConfigMap().apiVersion("v1").kind("ConfigMap").metadata(new V1ObjectMeta().name(name)).putDataItem("a", value);
    var options = new PatchOptions();
    options.setFieldManager("clients");
    var answer = maps.patch("default", name, V1Patch.PATCH_FORMAT_APPLY_YAML, new V1Patch(JSON.serialize(map)), options);
    return answer.throwsApiException().getObject().getData().get("a");
  }

  private Process start(String script) throws ApiException, IOException {
    return new Exec(client).exec("default", "box", new String[] {"sh", "-c", script}, true, false);
  }
}

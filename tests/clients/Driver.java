import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Scanner;

/** The test's protocol, for both Java clients. */
abstract class Driver {
  static final Path SOURCE = Path.of("source/data");

  /** Performs a step, which leaves its result in a file. */
  abstract void perform(String step, String name, String script, Path result) throws Exception;

  /** Exits explicitly, because the clients' threads would keep the process alive. */
  void serve() {
    try (var lines = new Scanner(System.in)) {
      while (lines.hasNextLine()) {
        var words = lines.nextLine().split("\t", -1);
        perform(words[0], words[1], words[2], Path.of(words[1], "data"));
        System.out.println("done");
      }
    } catch (Throwable error) {
      error.printStackTrace();
      System.exit(1);
    }
    System.exit(0);
  }

  /** Saves the output of `seq 30000` without waiting for the stream's end. */
  static void saveLines(InputStream output, Path result) throws IOException {
    var text = new StringBuilder();
    var chunk = new byte[65536];
    while (text.indexOf("30000\n", text.length() - 6) < 0) {
      text.append(new String(chunk, 0, output.read(chunk)));
    }
    Files.writeString(result, text);
  }
}

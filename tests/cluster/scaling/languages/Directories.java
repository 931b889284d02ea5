import static java.nio.file.StandardOpenOption.CREATE;
import static java.nio.file.StandardOpenOption.READ;
import static java.nio.file.StandardOpenOption.WRITE;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.nio.channels.FileChannel;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;

/** Walks, syncs or removes a directory in Java's usual way: {@code Directories ACTION DIRECTORY}. */
public class Directories {
    public static void main(String[] arguments) throws IOException {
        Path top = Path.of(arguments[1]);
        if (arguments[0].equals("walk")) {
            try (var paths = Files.walk(top)) {
                System.out.println(paths.filter(Files::isDirectory).count());
            }
        } else if (arguments[0].equals("sync")) {
            for (int round = 0; round < 10; round++) {
                save(top);
            }
        } else {
            remove(top);
        }
    }

    static void save(Path directory) throws IOException {
        Path draft = directory.resolve("draft");
        try (var file = FileChannel.open(draft, CREATE, WRITE)) {
            file.write(ByteBuffer.wrap(new byte[] {'x'}));
            file.force(true);
        }
        Files.move(draft, directory.resolve("saved"), StandardCopyOption.ATOMIC_MOVE);
        try (var opened = FileChannel.open(directory, READ)) {
            opened.force(true);
        }
    }

    static void remove(Path path) throws IOException {
        if (Files.isDirectory(path)) {
            try (var entries = Files.newDirectoryStream(path)) {
                for (Path entry : entries) {
                    remove(entry);
                }
            }
        }
        Files.delete(path);
    }
}

// Sends a file with OkHttp, as tests/cluster/http/refusals.rs describes. The arguments are the client and
// the file.

import java.io.BufferedReader;
import java.io.File;
import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.util.List;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509TrustManager;
import okhttp3.Credentials;
import okhttp3.OkHttpClient;
import okhttp3.Protocol;
import okhttp3.Request;
import okhttp3.RequestBody;
import okhttp3.Response;
import okhttp3.internal.http2.ErrorCode;
import okhttp3.internal.http2.StreamResetException;

public class Upload {
    static OkHttpClient client(String name) throws Exception {
        var authorities = KeyStore.getInstance("PKCS12");
        authorities.load(null, null);
        var file = new FileInputStream("quorumfs-tls/ca.pem");
        authorities.setCertificateEntry("ca", CertificateFactory.getInstance("X.509").generateCertificate(file));
        var trust = TrustManagerFactory.getInstance("PKIX");
        trust.init(authorities);
        var tls = SSLContext.getInstance("TLS");
        tls.init(null, trust.getTrustManagers(), null);
        var password = Credentials.basic("any", Files.readString(Path.of("password")));
        return new OkHttpClient.Builder()
            .sslSocketFactory(tls.getSocketFactory(), (X509TrustManager) trust.getTrustManagers()[0])
            .protocols(name.equals("okhttp-2") ? List.of(Protocol.HTTP_2, Protocol.HTTP_1_1) : List.of(Protocol.HTTP_1_1))
            // The buffers of a slow link hold more than the default of ten seconds.
            .readTimeout(Duration.ZERO)
            .writeTimeout(Duration.ZERO)
            .authenticator((route, refusal) -> {
                var request = refusal.request();
                var logsIn = request.header("X-Log-In") != null && request.header("Authorization") == null;
                return logsIn ? request.newBuilder().header("Authorization", password).build() : null;
            })
            .build();
    }

    // Debian's OkHttp 3.13 may use the window of a new connection before it has acknowledged it, whatever the
    // response would be. Only that violation of the protocol is tried again.
    static Response send(OkHttpClient client, Request request) throws IOException {
        for (var attempt = 1; ; attempt++) {
            try {
                return client.newCall(request).execute();
            } catch (StreamResetException reset) {
                if (reset.errorCode != ErrorCode.FLOW_CONTROL_ERROR || attempt == 3) {
                    throw reset;
                }
            }
        }
    }

    public static void main(String[] arguments) throws Exception {
        var client = client(arguments[0]);
        for (var line : new BufferedReader(new InputStreamReader(System.in)).lines().toList()) {
            var fields = List.of(line.split("\t"));
            var body = RequestBody.create(null, new File(arguments[1]));
            var request = new Request.Builder().url(fields.get(1)).method(fields.get(0), body);
            for (var header : fields.subList(2, fields.size())) {
                var parts = header.split(": ", 2);
                request.header(parts[0], parts[1]);
            }
            try (var response = send(client, request.build())) {
                response.body().bytes();
                System.out.println(response.code() + (response.protocol() == Protocol.HTTP_2 ? " 2" : " 1.1"));
            } catch (IOException error) {
                System.out.println(error);
            }
        }
        // The threads of the connection pool would keep the program running.
        System.exit(0);
    }
}

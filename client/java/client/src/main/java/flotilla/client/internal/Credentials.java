package flotilla.client.internal;

import com.google.protobuf.ByteString;
import flotilla.client.InvalidException;
import io.grpc.Metadata;
import io.grpc.netty.shaded.io.grpc.netty.GrpcSslContexts;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.netty.shaded.io.netty.handler.ssl.SslContext;
import io.grpc.netty.shaded.io.netty.handler.ssl.SslContextBuilder;
import io.grpc.netty.shaded.io.netty.handler.ssl.SslProvider;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.cert.CertificateException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.TimeUnit;

/** The TLS files and the token of a client, as they were read at one moment. */
public final class Credentials {
    public static final String NODE_NAME = "node.flotilla";
    private static final int FILE_BYTES_MAX = 1 << 20;
    private static final int MESSAGE_BYTES_MAX = 64 << 20;

    private final Path directory;
    private final Path caFile;
    private final Path tokenFile;
    private final String token;
    private final String nodeName;
    /** The CA, and then the certificate and its key, as far as they are given. */
    private final List<ByteString> pem = new ArrayList<>();
    /** The public keys of the directory's revoked.pem. */
    private final Set<ByteString> revoked;
    private SslContext tls;

    /** All but the last argument may be null. */
    public Credentials(Path directory, Path caFile, String token, Path tokenFile, String nodeName) {
        this.directory = directory;
        this.caFile = directory == null ? caFile : directory.resolve("ca.pem");
        this.tokenFile = tokenFile;
        this.token = tokenFile == null ? token : read(tokenFile).toStringUtf8().trim();
        this.nodeName = nodeName;
        if (this.token != null && !hasTls()) {
            throw new InvalidException("a token is sent only over TLS: also give tlsCa or tlsDir");
        }
        if (this.token != null && !this.token.matches("\\p{Graph}{1,512}")) {
            throw new InvalidException((tokenFile == null ? "token" : tokenFile)
                + ": not a token of `kv auth token create`");
        }
        if (hasTls()) {
            pem.add(read(this.caFile));
        }
        if (directory != null) {
            pem.add(read(directory.resolve("cert.pem")));
            pem.add(read(directory.resolve("key.pem")));
        }
        revoked = directory == null ? Collections.emptySet() : readRevoked(directory.resolve("revoked.pem"));
    }

    private static Set<ByteString> readRevoked(Path file) {
        ByteString list = Files.notExists(file) ? ByteString.EMPTY : read(file);
        try {
            return list.toStringUtf8().trim().isEmpty() ? Collections.emptySet() : UnlessRevoked.keysOf(list);
        } catch (CertificateException error) {
            throw new InvalidException(file + ": not a list of certificates in PEM format: " + error.getMessage());
        }
    }

    boolean revokesMoreThan(Credentials older) {
        return !older.revoked.containsAll(revoked);
    }

    boolean hasTls() {
        return caFile != null;
    }

    /** Throws if the TLS files cannot be used. */
    public Credentials validated() {
        if (hasTls() && tls == null) {
            try {
                SslContextBuilder builder = revoked.isEmpty() ? tlsBuilder().trustManager(pem.get(0).newInput())
                    : tlsBuilder().trustManager(new UnlessRevoked(pem.get(0), revoked));
                if (directory != null) {
                    builder.keyManager(pem.get(1).newInput(), pem.get(2).newInput());
                }
                tls = builder.build();
            } catch (IOException | GeneralSecurityException | IllegalArgumentException error) {
                throw new InvalidException((directory == null ? caFile : directory) + ": " + error.getMessage());
            }
        }
        return this;
    }

    /** From Java 24 on, loading BoringSSL prints warnings unless the application has enabled native access. */
    private static SslContextBuilder tlsBuilder() {
        return allowsNativeCode() ? GrpcSslContexts.forClient()
            : GrpcSslContexts.configure(SslContextBuilder.forClient(), SslProvider.JDK);
    }

    private static boolean allowsNativeCode() {
        try {
            if (Double.parseDouble(System.getProperty("java.specification.version")) < 24) {
                return true;
            }
            Object module = Class.class.getMethod("getModule").invoke(Credentials.class);
            return (Boolean) module.getClass().getMethod("isNativeAccessEnabled").invoke(module);
        } catch (ReflectiveOperationException | NumberFormatException unknownRuntime) {
            return true;
        }
    }

    /** Reads the files again. Returns this object if they have not changed. */
    Credentials reloaded() {
        Credentials current = new Credentials(directory, caFile, token, tokenFile, nodeName);
        return sameAs(current) ? this : current.validated();
    }

    public boolean sameAs(Credentials other) {
        return pem.equals(other.pem) && revoked.equals(other.revoked) && Objects.equals(token, other.token);
    }

    public Metadata headers() {
        Metadata headers = new Metadata();
        if (token != null) {
            headers.put(Rpc.header("authorization"), "Bearer " + token);
        }
        return headers;
    }

    /** A channel that repeats nothing by itself. Servers have a fixed name, so that their addresses can change. */
    public NettyChannelBuilder channel(String address) {
        NettyChannelBuilder builder = NettyChannelBuilder.forTarget(Resolver.targetOf(address))
            .disableRetry()
            .disableServiceConfigLookUp()
            .maxInboundMessageSize(MESSAGE_BYTES_MAX)
            .keepAliveTime(10, TimeUnit.SECONDS)
            .keepAliveTimeout(5, TimeUnit.SECONDS);
        return hasTls() ? builder.sslContext(validated().tls).overrideAuthority(nodeName) : builder.usePlaintext();
    }

    private static ByteString read(Path file) {
        try {
            Limits.check("bytes of " + file, Files.size(file), 0, FILE_BYTES_MAX);
            return ByteString.copyFrom(Files.readAllBytes(file));
        } catch (IOException error) {
            throw new InvalidException("cannot read " + file + ": " + error);
        }
    }
}

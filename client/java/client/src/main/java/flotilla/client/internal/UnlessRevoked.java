package flotilla.client.internal;

import com.google.protobuf.ByteString;
import java.io.IOException;
import java.net.Socket;
import java.security.GeneralSecurityException;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateException;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.util.Collection;
import java.util.HashSet;
import java.util.Set;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;
import javax.net.ssl.X509ExtendedTrustManager;

/**
 * Trusts the servers of some CAs, except those whose keys are revoked.
 * It compares public keys, because anybody can give an ECDSA certificate a second valid signature.
 */
final class UnlessRevoked extends X509ExtendedTrustManager {
    private final X509ExtendedTrustManager verifier;
    private final Set<ByteString> revoked;

    UnlessRevoked(ByteString caPem, Set<ByteString> revoked) throws GeneralSecurityException, IOException {
        KeyStore cas = KeyStore.getInstance(KeyStore.getDefaultType());
        cas.load(null, null);
        for (Certificate ca : certificates(caPem)) {
            cas.setCertificateEntry(Integer.toString(cas.size()), ca);
        }
        TrustManagerFactory factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        factory.init(cas);
        TrustManager first = factory.getTrustManagers()[0];
        if (!(first instanceof X509ExtendedTrustManager)) {
            throw new GeneralSecurityException("the JVM's trust manager cannot verify the names of servers");
        }
        verifier = (X509ExtendedTrustManager) first;
        this.revoked = revoked;
    }

    /** The public keys of all certificates. */
    static Set<ByteString> keysOf(ByteString pem) throws CertificateException {
        Set<ByteString> keys = new HashSet<>();
        certificates(pem).forEach(certificate -> keys.add(keyOf(certificate)));
        return keys;
    }

    private static Collection<? extends Certificate> certificates(ByteString pem) throws CertificateException {
        Collection<? extends Certificate> all = CertificateFactory.getInstance("X.509").generateCertificates(pem.newInput());
        if (all.isEmpty()) {
            throw new CertificateException("no certificate");
        }
        return all;
    }

    private static ByteString keyOf(Certificate certificate) {
        return ByteString.copyFrom(certificate.getPublicKey().getEncoded());
    }

    private void check(X509Certificate[] chain) throws CertificateException {
        if (revoked.contains(keyOf(chain[0]))) {
            throw new CertificateException("the server's certificate is revoked: renew it with a new key");
        }
    }

    @Override
    public void checkServerTrusted(X509Certificate[] chain, String type) throws CertificateException {
        verifier.checkServerTrusted(chain, type);
        check(chain);
    }

    @Override
    public void checkServerTrusted(X509Certificate[] chain, String type, Socket socket) throws CertificateException {
        verifier.checkServerTrusted(chain, type, socket);
        check(chain);
    }

    @Override
    public void checkServerTrusted(X509Certificate[] chain, String type, SSLEngine engine) throws CertificateException {
        verifier.checkServerTrusted(chain, type, engine);
        check(chain);
    }

    @Override
    public void checkClientTrusted(X509Certificate[] chain, String type) throws CertificateException {
        throw new CertificateException("a client accepts no connections");
    }

    @Override
    public void checkClientTrusted(X509Certificate[] chain, String type, Socket socket) throws CertificateException {
        checkClientTrusted(chain, type);
    }

    @Override
    public void checkClientTrusted(X509Certificate[] chain, String type, SSLEngine engine) throws CertificateException {
        checkClientTrusted(chain, type);
    }

    @Override
    public X509Certificate[] getAcceptedIssuers() {
        return verifier.getAcceptedIssuers();
    }
}

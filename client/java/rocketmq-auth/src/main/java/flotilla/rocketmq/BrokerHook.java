package flotilla.rocketmq;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.URL;
import java.nio.charset.StandardCharsets;
import java.util.Collections;
import org.apache.commons.lang3.StringUtils;
import org.apache.rocketmq.broker.BrokerController;
import org.apache.rocketmq.broker.transaction.AbstractTransactionalMessageCheckListener;
import org.apache.rocketmq.broker.transaction.queue.DefaultTransactionalMessageCheckListener;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * Installs {@link BrokerPlugin}. RocketMQ has no setting for plug-ins, but it gives this service its controller before the
 * port opens. It loads only one such service, so this one passes its calls to the one that it hides.
 */
public final class BrokerHook extends AbstractTransactionalMessageCheckListener {
    private static final String SERVICE = "META-INF/service/" + AbstractTransactionalMessageCheckListener.class.getName();

    private final AbstractTransactionalMessageCheckListener hidden;

    public BrokerHook() throws IOException, ReflectiveOperationException {
        hidden = loadHidden(Thread.currentThread().getContextClassLoader());
    }

    private static AbstractTransactionalMessageCheckListener loadHidden(ClassLoader loader)
        throws IOException, ReflectiveOperationException {
        for (URL file : Collections.list(loader.getResources(SERVICE))) {
            try (BufferedReader lines = new BufferedReader(new InputStreamReader(file.openStream(), StandardCharsets.UTF_8))) {
                String name = lines.readLine();
                if (StringUtils.isNotEmpty(name) && !name.equals(BrokerHook.class.getName())) {
                    return (AbstractTransactionalMessageCheckListener) loader.loadClass(name).getConstructor().newInstance();
                }
            }
        }
        return new DefaultTransactionalMessageCheckListener();
    }

    @Override
    public void setBrokerController(BrokerController broker) {
        hidden.setBrokerController(broker);
        String release = Releases.running();
        Releases.checkCredentials(broker, release);
        boolean isServed = Releases.isServed(release);
        try {
            BrokerPlugin.install(broker, isServed);
            if (!isServed) {
                Releases.decline(release, "flotillaReconcile is off");
            }
        } catch (LinkageError error) {
            Releases.decline(isServed ? "a modified " + release : release, "flotillaReconcile and flotillaMetering are off (" + error + ")");
        }
    }

    @Override
    public BrokerController getBrokerController() {
        return hidden.getBrokerController();
    }

    @Override
    public void sendCheckMessage(MessageExt message) throws Exception {
        hidden.sendCheckMessage(message);
    }

    @Override
    public void resolveHalfMsg(MessageExt message) {
        hidden.resolveHalfMsg(message);
    }

    @Override
    public void resolveDiscardMsg(MessageExt message) {
        hidden.resolveDiscardMsg(message);
    }

    @Override
    public void shutdown() {
        hidden.shutdown();
    }
}

package flotilla.rocketmq;

import static java.nio.file.StandardOpenOption.APPEND;
import static java.nio.file.StandardOpenOption.CREATE;
import static java.nio.file.StandardOpenOption.SYNC;

import java.io.File;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.NoSuchFileException;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Collectors;
import org.apache.rocketmq.logging.org.slf4j.Logger;
import org.apache.rocketmq.logging.org.slf4j.LoggerFactory;
import org.apache.rocketmq.remoting.protocol.RemotingCommand;
import org.apache.rocketmq.remoting.protocol.RemotingSerializable;
import org.apache.rocketmq.remoting.protocol.RequestCode;
import org.apache.rocketmq.remoting.protocol.body.CreateTopicListRequestBody;
import org.apache.rocketmq.remoting.protocol.body.SetMessageRequestModeRequestBody;
import org.apache.rocketmq.remoting.protocol.body.SubscriptionGroupList;
import org.apache.rocketmq.remoting.protocol.subscription.SubscriptionGroupConfig;

/**
 * Remembers when administrators have last changed each topic, group and offset on this broker. A gate can then tell a
 * change that it has missed from an old file. A name begins with - if the change was a deletion, and otherwise with +.
 * kvserver/mq/src/rocketmq/repair/evidence.rs reads the names.
 */
final class AdminChanges {
    private static final Logger LOG = LoggerFactory.getLogger(AdminChanges.class);
    private static final int NAMES_MAX = 100_000;

    /** Each line has a time and a name. New lines are appended. */
    private final Path file;
    /** The oldest comes first. */
    private final Map<String, Long> times = new LinkedHashMap<>();
    private int lines;

    /** The file lies beside the broker's own, so that both are lost or restored together. */
    AdminChanges(String storeDirectory) {
        file = new File(storeDirectory, "config/flotillaChanges.txt").toPath();
        try {
            for (String line : new String(Files.readAllBytes(file), StandardCharsets.UTF_8).split("\n")) {
                if (line.matches("\\d{1,18} [+-].*")) {
                    remember(line.substring(line.indexOf(' ') + 1), Long.parseLong(line.substring(0, line.indexOf(' '))));
                }
                lines++;
            }
        } catch (NoSuchFileException absent) {
            LOG.info("{} does not exist yet", file);
        } catch (IOException error) {
            LOG.warn("cannot read {}, so a gate can undo changes that it has not copied", file, error);
        }
    }

    /** Call it only for a request that the broker has accepted. Never throws, because the change is made already. */
    void record(RemotingCommand request, long timeMs) {
        Guard.run("cannot record a change, so after a restart a gate can undo it unless it has copied it", () -> {
            List<String> names = namesIn(request);
            if (!names.isEmpty()) {
                add(names, timeMs);
            }
        });
    }

    /** What a request changes. */
    private static List<String> namesIn(RemotingCommand request) {
        switch (request.getCode()) {
            case RequestCode.UPDATE_AND_CREATE_TOPIC:
            case RequestCode.UPDATE_AND_CREATE_STATIC_TOPIC:
                return one("+topic/" + ClientCall.field(request, "topic"));
            case RequestCode.UPDATE_AND_CREATE_TOPIC_LIST:
                return body(request, CreateTopicListRequestBody.class).getTopicConfigList().stream()
                    .map(topic -> "+topic/" + topic.getTopicName()).collect(Collectors.toList());
            case RequestCode.DELETE_TOPIC_IN_BROKER:
                String deleted = ClientCall.field(request, "topic");
                return Arrays.asList("-topic/" + deleted, "-offset/" + deleted + "@");
            case RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP:
                return one("+group/" + body(request, SubscriptionGroupConfig.class).getGroupName());
            case RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST:
                return body(request, SubscriptionGroupList.class).getGroupConfigList().stream()
                    .map(group -> "+group/" + group.getGroupName()).collect(Collectors.toList());
            case RequestCode.DELETE_SUBSCRIPTIONGROUP:
                String name = ClientCall.field(request, "groupName");
                boolean withOffsets = Boolean.parseBoolean(ClientCall.field(request, "cleanOffset"));
                return withOffsets ? Arrays.asList("-group/" + name, "-offset/@" + name) : one("-group/" + name);
            case RequestCode.UPDATE_AND_GET_GROUP_FORBIDDEN:
                boolean onlyReads = ClientCall.field(request, "readable").isEmpty();
                return onlyReads ? Collections.emptyList() : one("+forbidden/" + topicAndGroup(request, "group"));
            case RequestCode.SET_MESSAGE_REQUEST_MODE:
                SetMessageRequestModeRequestBody mode = body(request, SetMessageRequestModeRequestBody.class);
                return one("+mode/" + mode.getTopic() + "@" + mode.getConsumerGroup());
            case RequestCode.INVOKE_BROKER_TO_RESET_OFFSET:
                String queue = ClientCall.field(request, "queueId");
                return one("+offset/" + topicAndGroup(request, "group") + "/" + (queue.startsWith("-") ? "" : queue));
            case RequestCode.CLONE_GROUP_OFFSET:
                return one("+offset/" + topicAndGroup(request, "destGroup") + "/");
            default:
                return Collections.emptyList();
        }
    }

    private static List<String> one(String name) {
        return Collections.singletonList(name);
    }

    private static <T> T body(RemotingCommand request, Class<T> type) {
        return RemotingSerializable.decode(request.getBody(), type);
    }

    private static String topicAndGroup(RemotingCommand request, String groupField) {
        return ClientCall.field(request, "topic") + "@" + ClientCall.field(request, groupField);
    }

    synchronized Map<String, Long> all() {
        return new LinkedHashMap<>(times);
    }

    private synchronized void add(List<String> names, long timeMs) {
        Map<String, Long> added = new LinkedHashMap<>();
        names.stream().filter(name -> name.indexOf('\n') < 0).forEach(name -> added.put(name, timeMs));
        added.forEach(this::remember);
        lines += added.size();
        try {
            Files.createDirectories(file.getParent());
            if (lines > 2 * NAMES_MAX) {
                Path next = Files.write(file.resolveSibling(file.getFileName() + ".new"), linesOf(times));
                Files.move(next, file, StandardCopyOption.ATOMIC_MOVE);
                lines = times.size();
            } else {
                Files.write(file, linesOf(added), CREATE, APPEND, SYNC);
            }
        } catch (IOException error) {
            LOG.warn("cannot write {}, so after a restart a gate can undo changes that it has not copied", file, error);
        }
    }

    private static List<String> linesOf(Map<String, Long> times) {
        List<String> lines = new ArrayList<>();
        times.forEach((name, timeMs) -> lines.add(timeMs + " " + name));
        return lines;
    }

    private void remember(String name, long timeMs) {
        times.remove("+" + name.substring(1));
        times.remove("-" + name.substring(1));
        times.put(name, timeMs);
        if (times.size() > NAMES_MAX) {
            times.remove(times.keySet().iterator().next());
        }
    }
}

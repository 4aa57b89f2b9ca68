package flotilla.client.internal;

import com.google.protobuf.ByteString;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.BiConsumer;

/** An immutable map in key order (a treap). A change copies one path, so readers and the writer need no lock. */
public final class KeyTree<V> {
    private final Node<V> root;

    private static final class Node<V> {
        final ByteString key;
        final V value;
        /** Random, and at least that of the children. */
        final int priority;
        final Node<V> left;
        final Node<V> right;

        Node(ByteString key, V value, int priority, Node<V> left, Node<V> right) {
            this.key = key;
            this.value = value;
            this.priority = priority;
            this.left = left;
            this.right = right;
        }

        Node<V> withChildren(Node<V> lower, Node<V> higher) {
            return new Node<>(key, value, priority, lower, higher);
        }
    }

    public KeyTree() {
        this(null);
    }

    private KeyTree(Node<V> root) {
        this.root = root;
    }

    /** Null if the key is absent. */
    public V get(ByteString key) {
        for (Node<V> node = root; node != null;) {
            int order = Span.ORDER.compare(key, node.key);
            if (order == 0) {
                return node.value;
            }
            node = order < 0 ? node.left : node.right;
        }
        return null;
    }

    /** A null value removes the key. */
    public KeyTree<V> with(ByteString key, V value) {
        return new KeyTree<>(change(root, key, value));
    }

    public void forEach(BiConsumer<ByteString, V> action) {
        visit(root, action);
    }

    private void visit(Node<V> node, BiConsumer<ByteString, V> action) {
        if (node != null) {
            visit(node.left, action);
            action.accept(node.key, node.value);
            visit(node.right, action);
        }
    }

    private Node<V> change(Node<V> node, ByteString key, V value) {
        if (node == null) {
            return value == null ? null : new Node<>(key, value, ThreadLocalRandom.current().nextInt(), null, null);
        }
        int order = Span.ORDER.compare(key, node.key);
        if (order == 0) {
            return value == null ? merge(node.left, node.right)
                : new Node<>(key, value, node.priority, node.left, node.right);
        }
        Node<V> child = change(order < 0 ? node.left : node.right, key, value);
        if (child == null || child.priority <= node.priority) {
            return order < 0 ? node.withChildren(child, node.right) : node.withChildren(node.left, child);
        }
        return order < 0 ? child.withChildren(child.left, node.withChildren(child.right, node.right))
            : child.withChildren(node.withChildren(node.left, child.left), child.right);
    }

    private Node<V> merge(Node<V> lower, Node<V> higher) {
        if (lower == null || higher == null) {
            return lower == null ? higher : lower;
        }
        return lower.priority > higher.priority ? lower.withChildren(lower.left, merge(lower.right, higher))
            : higher.withChildren(merge(lower, higher.left), higher.right);
    }
}

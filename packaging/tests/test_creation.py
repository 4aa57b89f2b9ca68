"""Only the first installation of the chart creates a cluster, and no upgrade turns roles on."""

import shutil
import signal
import urllib.error
from functools import partial

from clients import http_get
from kubernetes import CHART, RELEASED, Pod, Release
from sandbox import PATIENCE, eventually
from test_chart import WithPods

TLS = {"secretName": "flotilla-tls"}


def lose_all_volumes(release: Release) -> None:
    """Restarts all peers on empty volumes."""
    for number in range(3):
        release.delete(number, signal.SIGKILL)
        shutil.rmtree(release.claims / f"data-flotilla-{number}")
    for number in range(3):
        release.start(number)
    release.publish(ready=[])


def check_peers_wait(release: Release) -> None:
    """Waits until each peer reaches the other two, and still creates no cluster."""

    def check(pod: Pod) -> None:
        pod.process.check_running()
        try:
            text = http_get(pod.address, 7111, "/readyz")
        except urllib.error.HTTPError as error:
            text = error.read().decode()
        assert "kv init --create" in text, text
        assert "answers with a cluster (" not in text, text

    for pod in release.pods.values():
        eventually(partial(check, pod))


class Creation(WithPods):
    def test_a_new_cluster_is_closed_and_created_once(self) -> None:
        release = self.release("once")
        self.add_certificates(release)
        assert "The Job flotilla-create creates the cluster" in release.apply(tls=TLS)
        release.roll_out()
        pods = release.pods
        pods[0].kv("put", "greeting", "hello")
        with self.assertRaisesRegex(AssertionError, "has no identity"):
            pods[0].kv("--tls-ca=/etc/flotilla/tls/ca.pem", "put", "greeting", "stranger")

        lose_all_volumes(release)
        notes = release.apply(tls=TLS, minReadySeconds=1)
        assert release.run_creation() == ""
        release.helm("rollback", "flotilla", "1")
        assert release.run_creation() == ""
        check_peers_wait(release)

        # The Job is deleted, and a rollback brings it back after its time.
        (job,) = release.jobs("create")
        path = "/apis/batch/v1/namespaces/once/jobs/flotilla-create?propagationPolicy=Background"
        self.api.call(path, method="DELETE")
        release.apply(tls=TLS)
        assert release.jobs("create") == []
        template = job["spec"]["template"]
        template["spec"]["containers"][0]["env"][0] = {"name": "CREATE_UNTIL", "value": "1"}
        assert "nothing is created" in Pod(release, "late", template).wait_success()
        check_peers_wait(release)

        assert "exec flotilla-0 -- kv init --create" in notes
        assert "is created, and serves" in pods[0].kv("init", "--create")

    def test_an_installation_on_earlier_volumes_creates_nothing(self) -> None:
        release = self.release("again")
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        claim = {"metadata": {"name": "data-flotilla-2"}, "spec": spec}
        self.api.call("/api/v1/namespaces/again/persistentvolumeclaims", claim)
        assert "wait for a cluster" in release.apply()
        assert release.jobs("create") == []

    def test_an_upgrade_inherits_no_creation(self) -> None:
        release = self.release("inherited")
        # The released chart lets its pods create the cluster. This image needs variables for that.
        release.apply(RELEASED)
        (container,) = release.spec["template"]["spec"]["containers"]
        for name, value in [("FLOTILLA_BOOTSTRAP", "auto"), ("FLOTILLA_INSECURE", "true")]:
            container["env"].append({"name": name, "value": value})
        release.roll_out()
        eventually(lambda: release.pods[0].kv("put", "greeting", "hello"))

        upgrade = ["upgrade", "flotilla", str(CHART), "--reuse-values"]
        with self.assertRaisesRegex(AssertionError, "set insecure=true"):
            release.helm(*upgrade)
        release.helm(*upgrade, "--set=insecure=true")
        release.roll_out()
        assert eventually(lambda: release.pods[0].kv("get", "greeting")) == "hello\n"
        lose_all_volumes(release)
        release.helm(*upgrade)
        assert release.jobs("create") == []
        check_peers_wait(release)

    def test_a_peer_refuses_an_upgrade_that_needs_roles(self) -> None:
        release = self.release("no-roles")
        self.add_certificates(release)
        release.apply(tls=TLS, insecure=True)
        release.roll_out()
        pods = release.pods
        assert "never turns roles on" in release.apply(tls=TLS)
        assert release.delete(2) == 0
        release.start(2)
        release.publish(ready=[])
        assert pods[2].process.child.wait(PATIENCE) == 1
        assert "--insecure" in pods[2].process.log.read_text()
        eventually(lambda: pods[0].kv("--tls-ca=/etc/flotilla/tls/ca.pem", "put", "still", "open"))

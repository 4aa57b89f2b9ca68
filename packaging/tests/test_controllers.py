"""Runs the chart against Kubernetes' controllers of StatefulSets and disruption budgets.

No pod runs here. The tests set the status of the pods, as a kubelet would.
"""

import re
import signal
import unittest
import urllib.error
from pathlib import Path

from kubernetes import CHART, RELEASED, ApiServer, Object, Release
from sandbox import eventually, new_directory, run

YEAR_SECONDS = 365 * 86_400


class Pods:
    """The pod objects of a release."""

    def __init__(self, release: Release) -> None:
        self.api = release.api
        self.path = f"/api/v1/namespaces/{release.namespace}/pods/flotilla-"

    def get(self, number: int) -> Object:
        """Waits until the controller has created the pod."""
        return eventually(lambda: self.api.call(f"{self.path}{number}"))

    def report(self, number: int, *, ready: bool) -> None:
        """Puts the pod on a node, and sets the result of its readiness probe."""
        if "nodeName" not in self.get(number)["spec"]:
            binding = {"metadata": {"name": f"flotilla-{number}"}, "target": {"name": f"n{number}"}}
            self.api.call(f"{self.path}{number}/binding", binding)
        since = "2020-01-01T00:00:00Z"
        condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": since}
        status = {"phase": "Running", "conditions": [condition]}
        self.api.call(f"{self.path}{number}/status", {"status": status}, "PATCH")

    def wait_terminating(self, number: int) -> int:
        """Waits until the pod is deleted. Returns the seconds for which its hook can hold it."""

        def grace() -> int:
            metadata = self.get(number)["metadata"]
            assert "deletionTimestamp" in metadata
            return int(metadata["deletionGracePeriodSeconds"])

        return eventually(grace)

    def finish(self, number: int) -> None:
        """Reports that the container of a deleted pod has exited."""
        self.api.call(f"{self.path}{number}?gracePeriodSeconds=0", method="DELETE")

    def check_eviction(self, number: int, *, allowed: bool) -> None:
        """Asks whether `kubectl drain` could evict the pod."""
        metadata = {"name": f"flotilla-{number}"}
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata}
        code = 201
        try:
            self.api.call(f"{self.path}{number}/eviction?dryRun=All", eviction)
        except urllib.error.HTTPError as error:
            code = error.code
        assert code == (201 if allowed else 429), code


class Controllers(unittest.TestCase):
    api: ApiServer

    @classmethod
    def setUpClass(cls) -> None:
        cls.api = ApiServer()
        cls.addClassCleanup(cls.api.stop)
        cls.addClassCleanup(cls.api.start_controllers().stop, signal.SIGKILL)

    def install(self, namespace: str, chart: Path = CHART, peers: int = 3) -> tuple[Release, Pods]:
        release = Release(self.api, new_directory(), namespace)
        release.apply(chart, replicas=peers)
        pods = Pods(release)
        for number in range(peers):
            pods.report(number, ready=True)
        return release, pods

    def test_no_eviction_and_no_upgrade_stops_a_second_peer(self) -> None:
        release, pods = self.install("second")
        eventually(lambda: pods.check_eviction(1, allowed=True))
        pods.report(0, ready=False)
        eventually(lambda: pods.check_eviction(1, allowed=False))
        release.apply(settings="slow_request_ms = 400")
        assert pods.wait_terminating(2) > YEAR_SECONDS
        (container,) = pods.get(2)["spec"]["containers"]
        hook = container["lifecycle"]["preStop"]["exec"]["command"]
        assert {"--hook=kubernetes", f"--wait={YEAR_SECONDS}s"} <= set(hook)

    def test_a_peer_must_be_retired_before_the_release_shrinks(self) -> None:
        release, pods = self.install("fewer", peers=4)
        with self.assertRaisesRegex(AssertionError, "kv store retire flotilla-3"):
            release.apply(replicas=3)
        pods.report(3, ready=False)
        lagging: Object = {"name": "store", "state": {"running": {}}}
        self.api.call(f"{pods.path}3/status", {"status": {"containerStatuses": [lagging]}}, "PATCH")
        with self.assertRaisesRegex(AssertionError, "kv store retire flotilla-3"):
            release.apply(replicas=3)
        retired = {**lagging, "lastState": {"terminated": {"exitCode": 4}}}
        self.api.call(f"{pods.path}3/status", {"status": {"containerStatuses": [retired]}}, "PATCH")
        release.apply(replicas=3)
        pods.wait_terminating(3)

    def test_the_printed_steps_enlarge_the_volumes_and_restart_no_peer(self) -> None:
        release = Release(self.api, new_directory(), "larger")
        growing = {"provisioner": "test", "allowVolumeExpansion": True, "metadata": {"name": "ssd"}}
        self.api.call("/apis/storage.k8s.io/v1/storageclasses", growing)
        release.apply(storage={"className": "ssd", "size": "20Gi"})
        pods, claims = Pods(release), "/api/v1/namespaces/larger/persistentvolumeclaims"
        for number in range(3):
            pods.report(number, ready=True)
            bound = {"status": {"phase": "Bound"}}
            self.api.call(f"{claims}/data-flotilla-{number}/status", bound, "PATCH")
        before = [pods.get(number)["metadata"]["uid"] for number in range(3)]

        larger = {"className": "ssd", "size": "30Gi"}
        with self.assertRaisesRegex(AssertionError, "from 20Gi to 30Gi") as refusal:
            release.apply(storage=larger)
        steps = "\n".join(re.findall(r"(?m)^ +kubectl .*", str(refusal.exception)))
        run("env", f"KUBECONFIG={self.api.kubeconfig()}", "sh", "-ec", steps)
        release.apply(storage=larger)

        def check_adopted() -> None:
            status = release.get("statefulsets", group="apis/apps/v1")["status"]
            assert status.get("updatedReplicas") == status.get("readyReplicas") == 3, status

        eventually(check_adopted)
        assert [pods.get(number)["metadata"]["uid"] for number in range(3)] == before
        release.apply(storage=larger, replicas=4)
        pods.get(3)
        requests = [it["spec"]["resources"]["requests"] for it in self.api.call(claims)["items"]]
        assert requests == [{"storage": "30Gi"}] * 4

    def test_an_upgrade_names_the_storage_value_that_cannot_change(self) -> None:
        # Kubernetes stores these sizes as 1536Mi, 1181116006400m and 2G.
        for number, size in enumerate(["1.5Gi", "1.1Gi", "2000M"]):
            release = Release(self.api, new_directory(), f"same-{number}")
            values = f"--set=image.repository=a,insecure=true,storage.size={size}"
            flags = [f"--namespace=same-{number}", values]
            for command in ("install", "upgrade"):
                self.api.helm(command, "flotilla", CHART, *flags)
        with self.assertRaisesRegex(AssertionError, "shrink to 1Gi: set storage.size to 2G"):
            release.apply(storage={"size": "1Gi"})
        with self.assertRaisesRegex(AssertionError, 'set storage.className to ""'):
            release.apply(storage={"size": "2G", "className": "ssd"})

    def test_a_deleted_survivor_gets_the_dry_run_and_then_the_recovery(self) -> None:
        release, pods = self.install("survivor")
        for number in range(3):
            pods.report(number, ready=False)
        for values, flag in [
            ("recovery.survivor=flotilla-0,recovery.dryRun=true", "--dry-run"),
            ("recovery.dryRun=false,recovery.name=first", "--yes"),
        ]:
            flags = ["--namespace=survivor", "--reuse-values", f"--set={values}"]
            self.api.helm("upgrade", "flotilla", CHART, *flags)

            def check_observed() -> None:
                found = release.get("statefulsets", group="apis/apps/v1")
                assert found["status"]["observedGeneration"] == found["metadata"]["generation"]

            # The rollout waits at another pod, so only the deletion replaces the survivor.
            eventually(check_observed)
            pods.wait_terminating(2)
            assert "deletionTimestamp" not in pods.get(0)["metadata"]
            pods.finish(0)
            (container,) = pods.get(0)["spec"]["initContainers"]
            assert f"recover-cluster {flag}" in container["command"][2]

    def test_an_upgrade_does_not_repeat_a_restore(self) -> None:
        release, jobs = Release(self.api, new_directory(), "restored"), set()
        for tag in ("1", "2"):
            release.apply(
                image={"repository": "flotilla", "tag": tag},
                backup={"claimName": "backups"},
                restore={"path": "last"},
            )
            (job,) = release.jobs("restore")
            jobs.add(job["metadata"]["uid"])
        assert len(jobs) == 1
        assert release.spec["template"]["spec"]["containers"][0]["image"] == "flotilla:2"

    def test_the_hooks_can_hold_a_rollback_to_one_peer(self) -> None:
        release, pods = self.install("rollback", peers=1)
        release.apply(replicas=3)
        for number in (1, 2):
            pods.report(number, ready=True)
        self.api.helm("rollback", "flotilla", "1", "--namespace=rollback")
        assert all(pods.wait_terminating(number) > YEAR_SECONDS for number in (1, 2))

    def test_the_released_chart_is_upgraded(self) -> None:
        release, pods = self.install("old", RELEASED)
        # With this flag, the new chart gets the old defaults and none of its new values.
        release.helm("upgrade", "flotilla", CHART, "--reuse-values", "--set=insecure=true")
        for number in (2, 1, 0):
            pods.wait_terminating(number)
            pods.finish(number)
            (container,) = pods.get(number)["spec"]["containers"]
            assert "--bootstrap=never" in container["args"]
            pods.report(number, ready=True)

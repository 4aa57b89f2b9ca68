"""Runs real peers, probes and hooks under Kubernetes' StatefulSet controller."""

import shutil
import signal
import unittest
from functools import partial

from kubernetes import ApiServer, Object, Pod, Release, build_image
from sandbox import Process, eventually
from test_controllers import Pods


class Kubelet:
    """Starts, probes and stops the pods that the controller creates and deletes."""

    def __init__(self, release: Release) -> None:
        self.release, self.objects = release, Pods(release)
        self.hooks: dict[int, Process] = {}
        # The pods whose node does not start them.
        self.held: set[int] = set()

    def step(self) -> None:
        """Brings each pod one step closer to what the API server wants."""
        for number in range(self.release.spec["replicas"]):
            wanted, pod = self.objects.get(number), self.release.pods.get(number)
            if "deletionTimestamp" in wanted["metadata"]:
                self.terminate(number)
            else:
                self.objects.report(number, ready=pod is not None and is_ready(pod))
                if pod is None and number not in self.held:
                    self.release.pods[number] = Pod(self.release, f"flotilla-{number}", wanted)
                    self.release.publish(ready=[])

    def terminate(self, number: int) -> None:
        """Runs the hook. When that has ended, stops the pod and writes through another one."""
        if pod := self.release.pods.get(number):
            if number not in self.hooks:
                self.hooks[number] = pod.start_hook()
            if self.hooks[number].child.poll() is None:
                return
            output = self.hooks.pop(number).log.read_text()
            self.release.delete(number)
            other = next(iter(self.release.pods.values()))
            try:
                eventually(lambda: other.kv("put", "stopped", str(number)))
            except AssertionError as error:
                raise RuntimeError(f"the hook has released a needed peer:\n{output}") from error
        self.objects.finish(number)

    def check_rolled_out(self, number: int) -> None:
        """Takes a step. Fails unless the pod is ready, and has the latest settings."""

        def settings(template: Object) -> object:
            return template["metadata"]["annotations"]["checksum/settings"]

        self.step()
        pod = self.release.pods.get(number)
        assert pod is not None
        assert settings(pod.template) == settings(self.release.spec["template"])
        pod.probe("readinessProbe")

    def roll_out(self) -> None:
        """Takes steps until all pods are ready, and have the latest settings."""
        for number in reversed(range(self.release.spec["replicas"])):
            eventually(partial(self.check_rolled_out, number))


def is_ready(pod: Pod) -> bool:
    try:
        pod.probe("readinessProbe")
    except OSError:
        return False
    return True


class Rollout(unittest.TestCase):
    def test_an_upgrade_waits_until_a_peer_has_replaced_its_lost_volume(self) -> None:
        api = ApiServer()
        self.addCleanup(api.stop)
        self.addCleanup(api.start_controllers().stop, signal.SIGKILL)
        release = Release(api, build_image(), "rollout")
        pods, kubelet = release.pods, Kubelet(release)
        self.addCleanup(lambda: [pod.process.stop(signal.SIGKILL) for pod in pods.values()])
        release.apply()
        kubelet.step()
        release.run_creation()
        kubelet.roll_out()
        eventually(lambda: pods[0].kv("put", "greeting", "hello"))
        kubelet.step()
        eventually(lambda: kubelet.objects.check_eviction(1, allowed=True))

        kubelet.held.add(0)
        release.delete(0, signal.SIGKILL)
        shutil.rmtree(release.claims / "data-flotilla-0")
        kubelet.step()
        eventually(lambda: kubelet.objects.check_eviction(1, allowed=False))
        release.apply(settings="slow_request_ms = 400")

        def check_hook_waits() -> None:
            kubelet.step()
            assert any("waiting: " in hook.log.read_text() for hook in kubelet.hooks.values())

        eventually(check_hook_waits)
        eventually(lambda: pods[1].kv("put", "during", "the wait"))
        kubelet.held.clear()
        kubelet.roll_out()
        for key, value in [("greeting", "hello\n"), ("during", "the wait\n")]:
            assert eventually(partial(pods[0].kv, "get", key)) == value

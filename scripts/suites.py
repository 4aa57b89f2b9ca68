"""The steps of `make test-system`, `make test-long` and `make faults`.

The Makefile has their order. One step runs alone, with what it needs, as in
`make test-long STEPS=log-set`. The commands get the variables that the Makefile exports, and those
of make's command line.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Recipe:
    """Bash commands, and the steps that must have passed before them."""

    needs: str
    commands: Sequence[str]


def step(*commands: str, needs: str = "") -> Recipe:
    return Recipe(needs, commands)


def nextest(suite: str) -> str:
    slots = "${SYSTEM_SLOTS:-$TEST_SLOTS}"
    return f'scripts/test-env scripts/nextest "$REPORTS" {suite} --test-threads {slots} $T'


def pytest(flags: str) -> str:
    report = '--junitxml "$REPORTS/python.xml"'
    return f"scripts/test-env scripts/python {TARGET}/python {report} {flags}"


def logged(program: str, flags: str) -> tuple[str, str]:
    """Runs a program that can print `not run`, and passes that line on to the summary."""
    report = f'"$REPORTS"/{program}'
    return (
        f"$FLOTILLA_BIN/{program} {flags} | tee {report}.log",
        rf"sed -n 's/^{program}: not run: /{program}\t/p' {report}.log >{report}.skipped",
    )


def simulate(command: str, scenarios: str) -> list[str]:
    return [f"{command} --scenario {scenario}" for scenario in scenarios.split()]


IS_DEV = bool(os.environ.get("FLOTILLA_DEV"))
JAVA = "java" if "java" in (os.environ.get("SUITE_LANGUAGES") or "java") else ""
# The Makefile refuses a build directory with a space.
TARGET = "$CARGO_TARGET_DIR"
SIM = "$FLOTILLA_BIN/sim"
DEV_SIM = f"{TARGET}/debug/sim --threads $TEST_SLOTS"
# With an example, cargo resolves the features as for tests, and compiles no dependency again.
BUILD_DEV = "cargo build $TEST_FLAGS --example counter"
# Examples bring the features of all dev-dependencies. Those of flotilla-peers plant bugs.
BUILD_RELEASE = (
    "cargo build --release --locked --workspace --exclude flotilla-peers"
    " --features flotilla-tests/system"
)
# Runs end-to-end tests by name, and shows their output.
E2E = "scripts/test-env cargo test $TEST_FLAGS --test e2e -- --nocapture --test-threads 1"
CLIPPY = "cargo clippy --locked --package"
CRATE_LINTS = [
    f"{CLIPPY} flotilla-client --no-default-features -- -D warnings",
    f"{CLIPPY} flotilla-raftstore --no-default-features --features member -- -D warnings",
    f"{CLIPPY} flotilla-kvserver --no-default-features -- -D warnings",
    f"{CLIPPY} flotilla-placement --package flotilla-mq -- -D warnings",
]

# What several steps need.
PREPARATIONS = {
    "programs": step(f"{BUILD_DEV if IS_DEV else BUILD_RELEASE} --bins --examples"),
    "test-code": step(
        f"scripts/deps-nextest {TARGET}/tools",
        "cargo test --locked --no-run",
        "cargo test $TEST_FLAGS --lib --bins --tests --no-run",
    ),
    "released": step(f"scripts/released $RELEASE {TARGET}/released/$RELEASE"),
    "fault-clients": step(f"scripts/faults-python {TARGET}/faults-python", needs="java"),
    "fault-tools": step("scripts/tool nft nftables", "scripts/tool strace strace"),
    "prometheus": step(f"scripts/deps-prometheus {TARGET}/prometheus"),
    "test-peers": step(
        f"scripts/deps-rocketmq {TARGET}/rocketmq --if-java",
        f"scripts/deps-pulsar {TARGET}/pulsar --if-java client",
        needs="fault-clients prometheus",
    ),
    "test-peers-long": step(
        f"scripts/deps-pulsar {TARGET}/pulsar --if-java metadata-tests server",
        f"scripts/released $RELEASE {TARGET}/released/$RELEASE --jar",
        needs="test-peers",
    ),
}

SYSTEM = {
    # The step `python` lints the Python scripts.
    "lint-scripts": step(
        "shellcheck .ci/run $(find scripts -maxdepth 1 -type f ! -name '*.py')"
        " packaging/{build,image,tests/base,tests/run,settings/before-stop,debian/p*}"
        " packaging/release/checks/put-and-get"
    ),
    "licences": step("scripts/licences.py"),
    "crates": step("scripts/crates", *([] if IS_DEV else CRATE_LINTS)),
    "system-tests": step(nextest("system"), needs="test-code released programs test-peers"),
    # As in PYTEST_FLAGS="-k watch".
    "python": step(pytest(os.environ.get("PYTEST_FLAGS", "")), needs=f"programs {JAVA}"),
    "java-tests": step(
        f'scripts/test-env scripts/java-tests {TARGET}/java --reports-dir "$REPORTS"',
        needs="programs test-peers",
    ),
    "sweep-short": step(
        f"{SIM} --threads 1 --seeds 1..200",
        *simulate(f"{SIM} --threads 1 --seeds 1..200", "mq"),
        *simulate(f"{SIM} --threads 1 --seeds 1..60", "regions api oxia"),
        needs="programs",
    ),
}

SIM_SECONDS = int(os.environ.get("SIM_SECONDS") or 60)
LONG = {
    "unit-long": step(nextest("long"), needs="test-code released programs test-peers-long"),
    "placement-kills": step(f"PLACEMENT_KILLS=24 {E2E} no_data_request_fails", needs="programs"),
    "log-set": step(f"LOG_SET_SECONDS=600 {E2E} log_set::", needs="programs"),
    # As in POWERCUTS_FLAGS="--cuts 20 --seed 1 --at-once all --log-engine rocksdb".
    "powercuts": step(*logged("powercuts", "$POWERCUTS_FLAGS"), needs="programs"),
    # MUTANTS="lease snapshot" plants only the bugs whose names contain one of these.
    "mutants": step(f"{BUILD_DEV} --bin mutants", f"{TARGET}/debug/mutants $MUTANTS"),
    "sweep": step(
        f"{SIM} --seconds {SIM_SECONDS}",
        *simulate(f"{SIM} --seconds {SIM_SECONDS // 2}", "regions api"),
        *simulate(f"{SIM} --seeds 1..200", "mq"),
        *simulate(f"{SIM} --seconds {SIM_SECONDS // 12}", "mq"),
        *simulate(f"{SIM} --seeds 1..40", "oxia"),
        needs="programs",
    ),
    "sweep-scenarios": step(
        *simulate(
            f"{SIM} --seeds 1..40",
            "placement peers rollbacks whole-restore restored-peer split-election split-crash"
            " split-moved split-held split-unsynced stranded minority-down split-commit priorities"
            " api-lifetimes api-ttl-crashes api-restores read-quorum",
        ),
        needs="programs",
    ),
    # Only test builds have these scenarios.
    "sweep-clients": step(
        f"{BUILD_DEV} --bin sim",
        *simulate(
            f"{DEV_SIM} --seeds 1..40",
            "client-writes client-locks client-cuts backups backup-barrier healthy-replicas"
            " altered-replica overload admission",
        ),
        *simulate(f"{DEV_SIM} --seeds 1..500", "sick"),
        *simulate(f"{DEV_SIM} --seeds 1..200", "member"),
    ),
    "model-check": step(f"{BUILD_DEV} --lib", f"scripts/model-check {TARGET}/debug"),
    "host": step(f"scripts/host {TARGET}/host", needs="programs"),
    "cargo-commands": step(f"scripts/cargo-commands {TARGET}/host"),
    "python-long": step(
        "scripts/tool nft nftables",
        pytest(
            "tests/suite/long_cases.py tests/suite/long_incidents.py tests/server_incidents.py"
            " tests/java_8.py tests/go_example.py"
        ),
        needs="programs test-peers",
    ),
    "sick-machines": step(
        "$FLOTILLA_BIN/faults --table --check --required --members 3 --deployments peers",
        needs="programs fault-clients fault-tools",
    ),
}

# No suite has these steps.
ON_REQUEST = {
    "fault-run": step(
        *logged("faults", "--alerts packaging/helm/flotilla/monitoring/alerts.yml $FAULTS_FLAGS"),
        needs="programs fault-clients fault-tools prometheus",
    ),
    # Each decoder gets 100,000 damaged inputs, not 2,000.
    "fuzz": step("FUZZ_CASES=100000 scripts/test-env cargo test $TEST_FLAGS --lib"),
    # Seeds with the release program. LEDGER names the page that the run is written into.
    "sim": step(
        f"{SIM} --seeds ${{SEEDS:-1..200}} ${{SCENARIO:+--scenario $SCENARIO}}"
        ' ${LEDGER:+--ledger "$LEDGER"}',
        needs="programs",
    ),
}

RECIPES = PREPARATIONS | SYSTEM | LONG | ON_REQUEST

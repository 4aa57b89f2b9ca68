# Flotilla: build, demo, tests. `make help` lists the targets and their variables.
#
# The targets install what is missing, choose RocksDB, and call cargo. All profiles and clones share one
# build directory and one build of RocksDB. The targets build the whole workspace: a single package
# resolves other features, and its dependencies would be compiled again.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := build
.NOTPARALLEL:

## P: for check: P=raftstore, the crate flotilla-P
P ?=
## T: for check, test, test-system and test-long: T=watch, only Rust tests whose names contain this
T ?=
## STEPS: for test-system and test-long: STEPS="log-set powercuts", only these steps of scripts/suites.py
STEPS ?=
## TEST_SLOTS: how many tests run side by side; the default is one for each core
export TEST_SLOTS ?= $(shell nproc)
## INCREMENTAL: INCREMENTAL=yes, tests compile slower the first time and faster after an edit. The default of check
INCREMENTAL ?= $(if $(filter check,$(MAKECMDGOALS)),yes,no)
## DEMO: for demo: DEMO=rocketmq or DEMO=pulsar, run that system's own programs on Flotilla, with kills
DEMO ?=
## PREFIX: for install: the programs go into PREFIX/bin
PREFIX ?= $(or $(CARGO_HOME),$(HOME)/.cargo)
## PGO: for dist and package: PGO=yes, also optimise kvserver with a profile of the benchmarks; needs llvm-profdata. The default of release and bench-full
PGO ?= $(if $(filter release bench-full,$(MAKECMDGOALS)),yes,no)
## RELEASE: the earlier version that tests and benchmarks start
export RELEASE ?= 0.5
## ROCKSDB: ROCKSDB=source, compile RocksDB even if a prebuilt library is available
ROCKSDB ?= auto
## SEEDS: for hunt: SEEDS=1..200, these seeds instead of fresh ones
SEEDS ?=
## SCENARIO: for hunt: SCENARIO=ring, one course of events; SCENARIO=list prints them all
SCENARIO ?=
## HUNT_SECONDS: for hunt: how long fresh seeds are simulated
HUNT_SECONDS ?= 600
## FAULTS_FLAGS: for faults: FAULTS_FLAGS="--deployments peers --faults ring,rollback --rate 5000"
export FAULTS_FLAGS ?= --operations 10000000

CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)
export CARGO_TARGET_DIR := $(abspath $(or $(CARGO_TARGET_DIR),$(CACHE)/flotilla/target))
ifneq ($(words $(CARGO_TARGET_DIR)),1)
$(error the path of the build directory has a space; set CARGO_TARGET_DIR to a path without one)
endif
# The outermost make. Other clones wait for it before they use the build directory.
export MAKE_PID := $(or $(MAKE_PID),$(shell echo $$PPID))
# A source archive that is unpacked inside another repository must not get that repository's commit.
export GIT_CEILING_DIRECTORIES := $(CURDIR)/..
# With CDPATH, `cd scripts/..` can lead a script into another project.
unexport CDPATH
# The build script of raft-proto rejects a current protoc, and has its own.
unexport PROTOC
ROCKSDB_VERSION := $(shell sed -n '/^name = "librocksdb-sys"/{n;s/.*"\(.*\)"/\1/p}' Cargo.lock)
SHARED_ROCKSDB := $(CARGO_TARGET_DIR)/rocksdb/$(ROCKSDB_VERSION)
export ROCKSDB_LIB_DIR ?= $(SHARED_ROCKSDB)
ifeq ($(ROCKSDB_LIB_DIR),$(SHARED_ROCKSDB))
# The linker takes the library that scripts/rocksdb has chosen.
unexport ROCKSDB_STATIC
else
export ROCKSDB_STATIC := 1
override ROCKSDB := source
endif
ifeq ($(INCREMENTAL),yes)
export CARGO_PROFILE_DEV_INCREMENTAL := true
export CARGO_PROFILE_DEV_CODEGEN_UNITS := 256
endif
# jemalloc would compile with full debug information.
export CFLAGS ?= -g0
# jemalloc aborts if the kernel's pages are larger than those of its build. On arm64 they can have 64 KiB.
export AARCH64_UNKNOWN_LINUX_GNU_JEMALLOC_SYS_WITH_LG_PAGE ?= 16
DEV_BIN := $(CARGO_TARGET_DIR)/debug
## FLOTILLA_DEV: FLOTILLA_DEV=yes, the system tests use the programs of `make test`, and skip the lints of single crates
BIN := $(if $(FLOTILLA_DEV),$(DEV_BIN),$(CARGO_TARGET_DIR)/release)
DIST := $(CARGO_TARGET_DIR)/dist
# The programs that tests start.
export FLOTILLA_BIN := $(BIN)
export PATH := $(CARGO_TARGET_DIR)/tools/bin:$(PATH)
# The results of the test runners, for the summary.
REPORTS := $(CARGO_TARGET_DIR)/reports

# With `--bin NAME`, builds release programs.
SOME_PROGRAMS := --release --locked --workspace
# It optimises only the crates that a put or get passes through, and replaces no program of `make build`.
BUILD_QUICKLY := CARGO_BUILD_BUILD_DIR='$(CARGO_TARGET_DIR)' \
  cargo build $(SOME_PROGRAMS) --config .config/quick.toml --target-dir '$(CARGO_TARGET_DIR)/demo'
QUICK_BIN := $(CARGO_TARGET_DIR)/demo/release
# All test code. It has the planted bugs compiled in. A bug is active only on a thread that plants it.
export TEST_FLAGS := --locked --workspace --features flotilla-sim/mutants,flotilla-tests/system
# With an example, cargo resolves the features as for tests, and compiles no dependency again.
AS_FOR_TESTS := $(TEST_FLAGS) --example counter

CLAIM = scripts/claim '$(CARGO_TARGET_DIR)' $(MAKE_PID)
# `$(call PREPARE,auto|source)`. Programs that leave the build directory need RocksDB from source.
define PREPARE
@scripts/deps
@$(CLAIM)
@scripts/rocksdb '$(ROCKSDB_LIB_DIR)' '$(1)'
endef

# ---- Build and run

.PHONY: demo prepare build install dist doc java jar protos rocketmq pulsar clean

demo: $(if $(DEMO),$(DEMO) build,prepare) ## run a cluster on real metadata, and kill a store (2 minutes after the build)
ifeq ($(DEMO),)
	$(BUILD_QUICKLY) --bin kvserver --bin kv --bin demo
	@$(QUICK_BIN)/demo
else
	@$(BIN)/bench demo-$(DEMO)
endif

prepare: ## install the build tools and RocksDB (without root: print the command)
	$(call PREPARE,$(ROCKSDB))

build: prepare ## build all programs
	cargo build $(if $(FLOTILLA_DEV),$(AS_FOR_TESTS),$(SOME_PROGRAMS) --features flotilla-tests/system) --bins

PROGRAMS := kvserver placement kv mqgate

install: ## install kvserver, placement, kv and mqgate into PREFIX/bin (default ~/.cargo/bin)
	$(call PREPARE,source)
	cargo build $(SOME_PROGRAMS) $(PROGRAMS:%=--bin %)
	install -D --target-directory '$(PREFIX)/bin' $(PROGRAMS:%='$(CARGO_TARGET_DIR)/release/%')

# The packages with debug symbols have line tables.
dist: export CARGO_PROFILE_RELEASE_DEBUG := line-tables-only
dist: ## build the programs to deploy, with link-time optimisation: up to a tenth faster
	@[[ '$(PGO)' =~ ^(yes|no)$$ ]] || { echo 'dist: PGO must be yes or no' >&2; exit 2; }
	$(call PREPARE,source)
	@[ '$(PGO)' = no ] || scripts/pgo --tools
	@scripts/dist '$(DIST)'
	@[ '$(PGO)' = no ] || scripts/pgo '$(DIST)'

doc: prepare ## build the API documentation; warnings are errors
	RUSTDOCFLAGS=-Dwarnings cargo doc $(AS_FOR_TESTS) --lib --bins --no-deps

java: ## build and lint the Java client and the RheaKVStore jar; needs Java and Maven
	@$(CLAIM)
	@scripts/java '$(CARGO_TARGET_DIR)/java'
	@echo '$(CARGO_TARGET_DIR)/java/flotilla-client.jar'

jar: ## build and test the jar with which RocketMQ's brokers ask Flotilla for credentials; needs Java and Maven
	@$(CLAIM)
	@scripts/java '$(CARGO_TARGET_DIR)/java' --projects rocketmq-auth --also-make
	@echo '$(CARGO_TARGET_DIR)/java/flotilla-rocketmq-auth.jar'

protos: ## write the client protocol under flotilla/…, with options for Go and Java; GO_PREFIX is Go's import path
	@scripts/protos '$(CARGO_TARGET_DIR)/protos' '$(GO_PREFIX)'

rocketmq: ## fetch RocketMQ 5.5.0, 5.3.3 and 4.9.7 into the build directory; needs Java and Maven
	@$(CLAIM)
	@scripts/deps-rocketmq '$(CARGO_TARGET_DIR)/rocketmq'

pulsar: ## fetch Pulsar 5.0.1 into the build directory; needs Maven and a JDK 21 or later
	@$(CLAIM)
	@scripts/deps-pulsar '$(CARGO_TARGET_DIR)/pulsar' server

clean: ## remove the build directory, with the build of RocksDB
	rm -rf '$(CARGO_TARGET_DIR)'

# ---- Test

.PHONY: check lint test test-system ci test-long faults hunt

PACKAGE = $(patsubst flotilla-flotilla,flotilla,flotilla-$(patsubst flotilla-%,%,$(notdir $(P:%/=%))))
CHECK_FLAGS = --locked --package $(PACKAGE) $(if $(filter flotilla-raftstore,$(PACKAGE)),--features member)
# Its tests start the programs that it builds.
CARGO_TEST = FLOTILLA_BIN='$(DEV_BIN)' scripts/test-env cargo test --no-fail-fast

check: prepare ## after an edit: clippy and the unit tests of one crate, as in `make check P=raftstore`
	@[ -n '$(P)' ] || { echo 'name a crate, as in: make check P=raftstore' >&2; exit 2; }
	cargo clippy $(CHECK_FLAGS) --all-targets -- -D warnings
	$(CARGO_TEST) $(CHECK_FLAGS) $(if $(filter flotilla flotilla-cli flotilla-generated,$(PACKAGE)),,--lib) --bins -- --test-threads $(TEST_SLOTS) $(T)

lint: prepare
	cargo fmt --all --check
	@scripts/seams
ifneq ($(CI),)
	cargo clippy $(TEST_FLAGS) --all-targets -- -D warnings
	@# The unit tests that `cargo test` leaves out.
	cargo clippy $(TEST_FLAGS) --profile test --lib --bins -- -D warnings
endif

test: export FLOTILLA_SKIPS := fail
test: lint ## formatting and `cargo test`: unit tests, simulations, the main end-to-end tests; with CI set, also clippy
	$(CARGO_TEST) --locked -- --test-threads $(TEST_SLOTS) $(T)
	@echo 'make test: all passed'

# `$(call RUN,PHASES)` runs steps of scripts/suites.py, and prints a summary. scripts/steps.py explains the phases.
define RUN
@scripts/deps --tests $(if $(findstring java,$(or $(SUITE_LANGUAGES),java)),,--without-java)
@scripts/steps.py '$(REPORTS)' $(1)
endef

SYSTEM_BUILDS := 'lint-scripts licences' 'test-code released | programs | test-peers'
SYSTEM_PHASES := $(SYSTEM_BUILDS) 'system-tests | python java-tests | idle: sweep-short crates doc' counts
# The tests mostly wait, so both suites keep one test more running than there are cores: first a client's
# test, and then a system test. The one optimised program is built in the CPU time that is left.
CI_PHASES := lint $(SYSTEM_BUILDS) \
  'test system-tests | python java-tests | idle: counts-program crates doc sweep-short' counts
LONG_PHASES := 'programs test-peers-long | test-code released' \
  'unit-long | placement-kills powercuts log-set | idle: mutants jar host cargo-commands' \
  'sweep sweep-scenarios sweep-clients model-check | python-long' \
  'sick-machines'

test-system: export FLOTILLA_SKIPS := $(if $(STEPS),$(FLOTILLA_SKIPS),fail)
test-system: prepare ## the other end-to-end tests, Python, Java, the browser and the latest release; needs root
	$(call RUN,$(or $(STEPS),$(SYSTEM_PHASES)))
	@echo 'make test-system: all passed'

# `make test` and `make test-system` in less time than one after the other. `.ci/run` calls it.
ci: export FLOTILLA_SKIPS := fail
ci: export SYSTEM_SLOTS := $(shell echo $$(($(TEST_SLOTS) + 1)))
ci: prepare
	$(call RUN,$(CI_PHASES))

test-long: ## what is too long for every push: planted bugs, long sweeps, power cuts
	$(call PREPARE,$(if $(STEPS),$(ROCKSDB),source))
	$(call RUN,$(or $(STEPS),$(LONG_PHASES)))
	@echo 'make test-long: all passed'

faults: prepare ## check 10 million operations under partitions, kills and rollbacks; needs root
	$(call RUN,fault-run)

hunt: prepare ## simulate fresh seeds of every scenario for HUNT_SECONDS, with overflow checks
	cargo build $(AS_FOR_TESTS) --bin sim
	$(DEV_BIN)/sim --scenario $(or $(SCENARIO),all) --threads $(TEST_SLOTS) \
	  $(if $(SEEDS),--seeds $(SEEDS),--seconds $(HUNT_SECONDS))

include benches/targets.mk
include packaging/targets.mk

# ---- Help

.PHONY: help

HASHES := \#\#

help: ## list the targets and their variables
	@awk -F ':.*$(HASHES) ' '/^[a-z-]+:.*$(HASHES) /{printf "make %-16s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
	@echo; sed -n 's/^## \([A-Z_]*\): \(.*\)/\1\t\2/p' $(MAKEFILE_LIST) | expand -t 22

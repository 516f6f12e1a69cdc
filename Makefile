# make up       install what is missing, build, start a cluster on this machine, run examples/two-services
# make test     install what is missing, run the tests without containers and ten scenarios with them
# make test-containers  run all tests with containers, as the nightly workflow does (AREAS='compose undo': only those)
# make test-all  the lints and every test, also with outside programs, on fresh machines and in virtual machines
# make check    formatting, lints and the tests without containers
# make check-changed  lints and tests of the crates that differ from main (or BASE=COMMIT), and their areas' tests with containers
# make disasters  run the failover events, then random disasters, power cuts and uses of the tools with new seeds for an hour (or MINUTES=N)
# make deny     check the licences and sources of the dependencies
# make package  build Debian packages and tarballs for amd64 and arm64 (ARCH=amd64: only that)
# make image    build a container image that runs a cluster
# make release  build the packages, and collect them with checksums and the install script in target/dist
# make demo     reach the example every way a user would
# make bench    print the figures of docs/reference/performance.md (OTHER=FILE: beside those of another build)
# make down     stop the cluster and leave nothing behind (make purge also deletes its state)

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
ROOT := $(shell [ "$$(id -u)" = 0 ] || echo sudo --preserve-env=$$(scripts/setup/as-root --variables))
# Before version 4.4, make does not pass the variables of its command line to $(shell).
TARGET := $(shell $(if $(CARGO_TARGET_DIR),CARGO_TARGET_DIR="$(CARGO_TARGET_DIR)") scripts/setup/target-directory)
# Only make bench takes another program from the environment.
BENCH_PROGRAM := $(ISOPOD)
ISOPOD := $(TARGET)/release/isopod
# The example must not go to another cluster that the user's environment names. `make KUBECONFIG=FILE` overrides this.
KUBECONFIG := $(or $(ISOPOD_WRITE_KUBECONFIG),/etc/isopod/kubeconfig.yaml)
export KUBECONFIG
# Which tests `make test` runs: see scripts/test/tier.
TIER := basic
# Both steps of a quick build name all three packages, so that they share their libraries. The second step
# may write the pod helper again, so it embeds a copy.
QUICK := cargo build --profile quick --locked --no-default-features -p isopod -p testkit -p pod-helper

.PHONY: up test test-containers test-all check check-changed disasters deny demo bench down purge deps node-deps build quick example lint package image release rust built

up: rust
	@scripts/setup/with-sudo scripts/quickstart/up

rust:
	@scripts/setup/require-rust

deps: rust
	scripts/install-dependencies

node-deps: rust
	scripts/install-dependencies node

build: rust
	cargo build --release --locked -p isopod

quick: rust
	$(QUICK) --bin pod-helper
	install -C "$(TARGET)/quick/pod-helper" "$(TARGET)/quick/pod-helper.embedded"
	EMBEDDED_POD_HELPER="$(TARGET)/quick/pod-helper.embedded" $(QUICK)
	mkdir -p "$(TARGET)/release"
	ln -f "$(TARGET)/quick/isopod" "$(TARGET)/quick/example-images" "$(TARGET)/release"
	@echo "This program was built quickly, for a trial. make build and make package optimize it."

example:
	scripts/quickstart/example

demo:
	scripts/quickstart/demo

test: rust
	@scripts/setup/with-sudo scripts/test/tier $(TIER)

test-containers: rust
	scripts/install-dependencies $(if $(AREAS),ci,all)
	scripts/setup/with-sudo scripts/test/containers $(AREAS)

test-all: rust
	@scripts/setup/with-sudo scripts/test/tier all

check: deps
	scripts/setup/with-sudo scripts/test/check

check-changed: deps
	scripts/setup/with-sudo scripts/test/check-changed $(BASE)

disasters: deps
	scripts/setup/with-sudo scripts/test/disasters $(MINUTES)

deny: rust
	scripts/lint/deny

package: rust
	scripts/release/package

image: rust
	scripts/install-dependencies image
	ARCH=$${ARCH:-$$(dpkg --print-architecture)} scripts/release/package
	scripts/release/image

release: package
	scripts/release/collect $(BASE_URL)

lint: rust
	scripts/lint/all

bench: deps
	ISOPOD="$(BENCH_PROGRAM)" scripts/bench/run

built:
	@[ -e "$(ISOPOD)" ] || { echo "$(ISOPOD) is not built. To stop a cluster, run make quick first." >&2; exit 1; }

down: built
	@$(ROOT) "$(ISOPOD)" down --yes

purge: built
	@$(ROOT) env -u KUBECONFIG "$(ISOPOD)" down --purge

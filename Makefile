# make up       install what is missing, build, start a cluster on this machine, run examples/two-services
# make test     install what is missing, run the whole test suite
# make check    formatting, lints and the tests without containers
# make deny     check the licences and sources of the dependencies
# make package  build Debian packages and tarballs for amd64 and arm64 (ARCH=amd64: only that)
# make demo     reach the example every way a user would
# make bench    print the figures of docs/reference/performance.md
# make down     stop the cluster and leave nothing behind (make purge also deletes its state)

SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
ROOT := $(shell [ "$$(id -u)" = 0 ] || echo sudo)
ISOPOD := target/release/isopod
KUBECONFIG ?= /etc/isopod/kubeconfig.yaml
export KUBECONFIG

.PHONY: up test check deny demo bench down purge deps node-deps build quick example lint package

# Updates the release build if one exists; otherwise uses the quick profile, to avoid waiting for the optimizer.
up: node-deps $(if $(wildcard target/release/deps),build,quick)
	$(ROOT) $(ISOPOD) up
	$(MAKE) --no-print-directory example

deps:
	$(ROOT) scripts/install-dependencies

node-deps:
	$(ROOT) scripts/install-dependencies node

build:
	cargo build --release --locked -p isopod

quick:
	cargo build --profile quick --locked -p isopod
	mkdir -p target/release
	ln -f target/quick/isopod $(ISOPOD)
	@echo "This program was built quickly, for a trial. make build and make package optimize it."

example:
	scripts/example

demo:
	scripts/demo

test: deps
	scripts/test

check: deps
	scripts/check

deny:
	scripts/deny

package:
	scripts/package

lint:
	scripts/lint

bench: deps
	scripts/bench

down:
	$(ROOT) $(ISOPOD) down

purge:
	$(ROOT) $(ISOPOD) down --purge

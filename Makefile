# What people do with this repository. `make test` is for every change, `make test-long` has the long tests, and
# `make test-release` tests what is shipped.

.PHONY: run cluster dist deb release check test test-long build-tests nextest test-rust test-docs test-clients test-sessions test-host features \
	lowest-versions test-upgrade sim test-operator test-history test-limits test-pods lint lint-scripts lint-clients lint-packages test-packages test-platforms bench-compare bench-compare-quick \
	bench-targets bench-production bench-sweep bench-counts bench-compression bench-gateways bench-restart instructions record-instructions shared-lines fuzz fuzz-if-possible fuzz-files fuzz-json miri \
	test-release test-long-pool test-long-sim test-release-pool prepare-clients prepare-upgrade

# Where `.ci/run` and this file install tools.
export PATH := $(PATH):$(CURDIR)/target/tools/bin

run:
	cargo run --release

# Three nodes on this machine, on ports 6379 to 6381, with a dashboard, until it is interrupted; PORT=7001 has them use 7001 to 7003.
cluster:
	cargo build --release
	conf/three-nodes target/release/shoal $(PORT)

# What is measured and shipped: target/dist/shoal, with profile-guided optimisation. Needs llvm-profdata (rustup component add llvm-tools).
dist:
	benches/build-dist

# A Debian package, in target/debian. Needs cargo-deb (cargo install --locked cargo-deb) and dpkg-dev.
deb: dist
	cargo deb --locked --package shoal --profile dist --no-build

# Archives, Debian packages and the packages for pip, npm and NuGet, in target/release-files. TARGETS names fewer platforms than all.
release:
	packages/release

# The lints, and the tests that need no other program and start no cluster.
check: lint test-docs
	cargo test --workspace --lib --test tidy --test loom

# For every change. Tests whose tools are missing are skipped and listed. A failure does not keep the other parts from running.
test:
	SHOAL_SIM_SEEDS=4 SHOAL_DIFF_SECONDS=2 $(MAKE) --jobs 1 --keep-going test-docs test-rust test-clients test-packages PACKAGES=npm/test \
		SUITES='c/hiredis@3 perl/memcached@3 ruby/dalli@3'

# Between them, these two run all that `test` leaves out or cuts short. Tests on clusters often wait, so the work that needs no
# clock runs beside them.
test-long: build-tests nextest
	tests/parts test-long-pool+test-long-sim+prepare-clients test-clients+prepare-upgrade test-upgrade

test-release: build-tests nextest
	tests/parts test-release-pool test-packages test-sessions test-host test-platforms fuzz-if-possible

# The long pool takes whatever no other part does, so no test can be left out.
SHIPPED := binary(it) & test(/^packages::/)
LONG := (not default() | binary(diff)) & not (binary(sim) | binary(it) & test(/^upgrade::/) | $(SHIPPED))

test-long-pool:
	$(MAKE) test-rust POOL="--profile long --ignore-default-filter --filterset '$(LONG)'"

test-long-sim: nextest
	cargo nextest run --workspace --profile sim --ignore-default-filter --filterset 'binary(sim)'

test-release-pool:
	$(MAKE) test-rust POOL="--profile release --ignore-default-filter --filterset '$(SHIPPED)'"

# Plain `cargo test` has the same profile and features, so it shares this build.
build-tests:
	cargo test --workspace --no-run

nextest:
	command -v cargo-nextest >/dev/null || cargo install --locked --debug --root target/tools cargo-nextest@0.9.132

# The tests of all binaries in one pool. Many wait for time to pass, so three run for every two cores.
export NEXTEST_TEST_THREADS ?= $(shell echo $$((($$(nproc) * 3 + 1) / 2)))

test-rust: build-tests nextest
	rm -f target/tmp/skipped
	SHOAL_TEST_SKIPPED=$(CURDIR)/target/tmp/skipped \
		target/debug/examples/with_cluster target/debug/shoal cargo nextest run --workspace $(POOL); \
		status=$$?; [ ! -e target/tmp/skipped ] || sort -u target/tmp/skipped; exit $$status

test-docs:
	cargo test --workspace --doc

# Real clients: the SUITES, or all.
test-clients: build-tests
	tests/clients/run $(SUITES)

prepare-clients:
	tests/clients/run --prepare $(SUITES)

# $(call with,PROGRAMS,COMMAND) runs the command, or says which program it lacks. With SHOAL_TEST_ALL that is a failure, unless
# SHOAL_TEST_WITHOUT names the program.
may_lack = $(if $(SHOAL_TEST_ALL),$(if $(filter $(1),$(SHOAL_TEST_WITHOUT)),true,false),true)
with = ($(foreach program,$(1),command -v $(program) >/dev/null || \
	{ echo "not tested: $(2), as $(program) is missing"; $(call may_lack,$(program)); exit; };) $(2))

# Each package is built, installed outside the checkout, and tested there.
PACKAGES ?= npm/test python/test dotnet/test test-install test-release
NEEDS_npm/test := npm openssl
NEEDS_python/test := python3
NEEDS_dotnet/test := dotnet
NEEDS_test-install := npm python3 git
NEEDS_test-release := npm python3 dotnet cargo-deb

test-packages: build-tests
	failed=0; $(foreach test,$(PACKAGES),$(call with,$(NEEDS_$(test)),packages/$(test) target/debug/shoal) || failed=1;) exit $$failed

# The commands under Wine and QEMU and with musl, and whether macOS links. packages/cross/install installs the tools.
test-platforms:
	$(call with,wine qemu-aarch64,packages/cross/test $(TARGETS))

# The example and the documentation of the feature `tower-sessions`, which needs a build of its own.
UNOPTIMISED := --config profile.dev.package.shoal.opt-level=0

test-sessions:
	cargo test --features tower-sessions $(UNOPTIMISED) --example sessions
	cargo test --features tower-sessions $(UNOPTIMISED) --doc SessionStore

# A rolling upgrade from the previous release, if this clone has its commit.
PREVIOUS ?= be09fade

test-upgrade:
	if git cat-file -e $(PREVIOUS)^{commit}; then \
		$(MAKE) target/previous/$(PREVIOUS)/shoal && \
		SHOAL_PREVIOUS=$(CURDIR)/target/previous/$(PREVIOUS)/shoal cargo test --test it -- upgrade:: by_restarts_in_turn; \
	else echo "not tested: the upgrade, as this clone lacks the previous release"; $(call may_lack,previous); fi

prepare-upgrade:
	if git cat-file -e $(PREVIOUS)^{commit}; then $(MAKE) target/previous/$(PREVIOUS)/shoal; fi

# It gets this tree's profiles, and so shares the dependencies. Its own crates are unoptimised and its binary has another name,
# or cargo would take them for those of this tree. It loses its examples, so `--examples` only gives the dependencies the features
# that they have in the tests' build.
target/previous/%/shoal:
	mkdir -p $(@D)/source
	git archive $* | tar -x -m -C $(@D)/source
	rm -r $(@D)/source/examples
	sed -i '/^\[\[bin\]\]/,/^path/s/^name = .*/name = "shoal-previous"/; /^\[\[example\]\]/,/^$$/d; /^\[profile\./,$$d' $(@D)/source/Cargo.toml
	sed -n '/^\[profile\./,$$p' Cargo.toml >>$(@D)/source/Cargo.toml
	cargo build --locked --manifest-path $(@D)/source/Cargo.toml --target-dir target --bin shoal-previous --examples $(UNOPTIMISED) \
		--config profile.dev.package.shoal-protocol.opt-level=0 --config profile.dev.package.shoal-commit.debug=true
	mv target/debug/shoal-previous $@

# A program that embeds Shoal without its default features, beside another mimalloc, Lua and TLS provider. Its tests also put
# such a node into a cluster with a full one. When Shoal's version or dependencies change, cargo updates its lock file.
HOST := --manifest-path tests/host/Cargo.toml --target-dir target/host

test-host: build-tests
	cargo clippy --no-default-features --lib -- -D warnings
	CARGO_INCREMENTAL=0 cargo build $(HOST) --all-targets
	target/host/debug/shoal-host
	CARGO_INCREMENTAL=0 SHOAL_BINARY=$(CURDIR)/target/debug/shoal cargo test $(HOST)

# Whether the library compiles with each of its features alone.
features:
	for feature in mimalloc lua admin tls compression tower-sessions uuid; do \
		cargo clippy --no-default-features --features $$feature --lib -- -D warnings || exit; \
	done

# Whether Shoal compiles with the lowest versions that Cargo.toml allows; needs a nightly compiler. It works on a copy without
# the tests' dependencies, which would raise some versions.
lowest-versions:
	rm -rf target/lowest/source
	mkdir -p target/lowest/source
	git ls-files -z | xargs -0 cp -p --parents -t target/lowest/source
	cd target/lowest/source && \
		sed -i '/^\[dev-dependencies\]/,/^$$/d; /^members = /d; /^opt-level = /d' Cargo.toml protocol/Cargo.toml src/*/Cargo.toml && \
		cargo +nightly generate-lockfile -Zdirect-minimal-versions && \
		cargo check --locked --all-features --target-dir ..

# A cluster in one thread, by so many seeds: what goes wrong in each follows from its seed.
SEEDS ?= 1000
FIRST ?= 1

sim:
	SHOAL_SIM_SEEDS=$(SEEDS) SHOAL_SIM_FIRST=$(FIRST) cargo test --test sim -- --nocapture

# The model of an operator on real processes: about half a minute for each seed. SHOAL_BINARY names another binary to test.
test-operator: SEEDS = 30
test-operator:
	SHOAL_OPERATOR_SEEDS=$(SEEDS) SHOAL_OPERATOR_FIRST=$(FIRST) cargo test --test it operator:: -- --nocapture

# The checker of histories on real processes: two minutes for each seed and each campaign in HISTORIES.
HISTORIES ?= serializable delivery

test-history: SEEDS = 5
test-history:
	for seed in $$(seq $(FIRST) $$(($(FIRST) + $(SEEDS) - 1))); do \
		SHOAL_HISTORY_SEED=$$seed SHOAL_HISTORY_SECONDS=120 cargo test --test it -- $(HISTORIES:%=histories::%) --nocapture --test-threads 1 || exit; \
	done

# Large and awkward requests for nodes with a memory limit, for so many seconds. Waits are measured, so the nodes are optimised.
test-limits: SECONDS = 600
test-limits:
	cargo build --release --bin shoal
	SHOAL_BINARY=$(CURDIR)/target/release/shoal SHOAL_LIMITS_SECONDS=$(SECONDS) SHOAL_LIMITS_FIRST=$(FIRST) SHOAL_LIMITS_WAIT_MS=1000 \
		cargo test --test it limits::campaign -- --nocapture

# The pods of the Helm chart also turn TLS on, get another authority, and return with old volumes; needs helm, and root for network namespaces.
test-pods:
	cargo test --test it packages::kubernetes -- --include-ignored

# The check with optimisation finds what only stops a release build, such as the cycle between an async closure and the
# table of directives.
lint:
	cargo fmt --all --check
	cargo fmt --check --manifest-path tests/host/Cargo.toml
	cargo clippy --workspace --all-features --all-targets -- -D warnings
	cargo check --workspace --all-features --lib --config profile.dev.package.shoal.opt-level=3 --config profile.dev.package.shoal.incremental=false
	python3 .ci/licences
	packages/licences.py --check
	if command -v cargo-deny >/dev/null; then .ci/deny; else echo "cargo-deny is not installed: advisories were not looked up"; fi

# The shell, Python and JavaScript of the tests, and the dashboard. Needs shellcheck, and installs ruff, mypy and eslint.
lint-scripts: target/tools/python/bin/ruff
	shellcheck -x .ci/run benches/build-dist tests/parts tests/clients/run tests/clients/nodes.sh tests/clients/tools/*.sh conf/debian/post* conf/completions/shoal.bash tests/it/packages/machine.sh
	$< check --no-cache tests/clients/agents tests/clients/recipes tests/clients/faults benches/*.py packages/licences.py
	$< format --no-cache --check tests/clients/agents tests/clients/recipes tests/clients/faults benches/*.py packages/licences.py
	$(<D)/mypy --cache-dir /dev/null --follow-imports silent --disallow-untyped-defs benches/cluster_counts.py benches/compression.py benches/gateways.py benches/rolling_restart.py benches/shared_lines.py packages/licences.py
	tests/clients/run --install
	tests/clients/node/node_modules/.bin/eslint -c tests/clients/node/eslint.config.mjs tests/clients src/admin/page

# The Maven projects and the Go module of the tests. Needs checkstyle and Go 1.27.
GO_DRIVER := tests/clients/go/driver

lint-clients:
	checkstyle -c tests/clients/java/checkstyle.xml $$(find tests/clients/java/src tests/clients/agents tests/clients/recipes -name '*.java')
	! gofmt -d $(GO_DRIVER) 2>&1 | grep .
	CGO_ENABLED=0 go -C $(GO_DRIVER) vet -gcflags 'all=-N -l -dwarf=false'

# The packages for npm, pip and NuGet, the scripts of a release, and the workflows.
lint-packages:
	shellcheck -x packages/release packages/test-install packages/test-release packages/cross/install packages/cross/glibc packages/*/build packages/*/test packages/*/lint packages/*/*.sh
	packages/npm/lint
	packages/python/lint
	$(call with,dotnet,packages/dotnet/lint)
	$(call with,actionlint,actionlint)

target/tools/python/bin/ruff:
	python3 -m venv target/tools/python
	target/tools/python/bin/pip install --quiet --disable-pip-version-check ruff==0.17.9 mypy==2.5.0

# Full: about two hours, or half that with OPTIONS='--rounds 3'. Wants the servers that the tests compare with, and nothing else running. It draws charts in CHARTS.
CHARTS ?= target/charts
COMPARE := cargo run --release --package shoal-compare --

bench-compare: dist
	tests/clients/run --install
	$(COMPARE) all --charts $(CHARTS) $(OPTIONS)
	cargo bench --profile dist --bench embedded --target-dir target/embedded

bench-compare-quick: dist
	tests/clients/run --install
	$(COMPARE) all --quick

# Only the headline figures.
bench-targets: dist
	tests/clients/run --install
	$(COMPARE) targets --charts $(CHARTS) $(OPTIONS)

# Full caches under loads with the shapes of production caches; needs 4 GB of memory.
bench-production: dist
	$(COMPARE) production $(OPTIONS)

# The CPU time of all families of commands at a node, a cluster and a gateway, beside Valkey; the worst rows come first.
bench-sweep: dist
	SHOAL_BINARY=$(CURDIR)/target/dist/shoal cargo test --test it costs::sweep::times -- --ignored --nocapture

# The instructions and the messages that three nodes take per request; needs valgrind, cc, and root for real-time scheduling.
bench-counts:
	cargo build --release
	benches/cluster_counts.py target/release/shoal

# Memory, hits and CPU time with real pages, with and without compression; needs valkey-server.
bench-compression: dist
	benches/compression.py target/dist/shoal $(OPTIONS)

# The start, memory and idle load of gateways, and a request beside one through HAProxy; needs haproxy and redis-benchmark.
bench-gateways: dist
	benches/gateways.py target/dist/shoal

# A rolling restart under load, beside that of a Valkey replica; needs ss, and 12 GB each of memory and disk. OPTIONS='--gigabytes 1' takes a third.
bench-restart: dist
	benches/rolling_restart.py target/dist/shoal $(OPTIONS)

# The instructions that a node takes per request, against benches/instructions.txt; needs valgrind and cc. What is inlined depends on the
# codegen units, so this counts in the tests' build as `.ci/run` makes it.
instructions record-instructions: export CARGO_INCREMENTAL = 0
instructions record-instructions: export CARGO_PROFILE_DEV_CODEGEN_UNITS = 16
instructions record-instructions: build-tests
	benches/instructions.py target/debug/shoal $(if $(filter record-%,$@),--write)

# Whether common requests store to a cache line that all workers write; needs valgrind, pkg-config and gcc. ONLY=MGET selects loads by name.
shared-lines:
	cargo build --release
	benches/shared_lines.py target/release/shoal --only '$(ONLY)'

# A minute for each codec; needs a nightly compiler and cargo-fuzz. `make -j fuzz` runs them side by side. It begins with the inputs
# in protocol/fuzz/corpus and keeps what it finds in target/fuzz.
FUZZ_SECONDS ?= 60
FUZZ_TARGETS := $(basename $(notdir $(wildcard protocol/fuzz/fuzz_targets/*.rs)))

fuzz: $(FUZZ_TARGETS:%=fuzz-%)

fuzz-if-possible:
	if cargo +nightly fuzz --version; then $(MAKE) --jobs fuzz; \
	else echo "not tested: fuzzing, as a nightly compiler or cargo-fuzz is missing"; fi

fuzz-%:
	mkdir -p target/fuzz/$*
	cd protocol && cargo +nightly fuzz run $* ../target/fuzz/$* fuzz/corpus/$* -- -max_total_time=$(FUZZ_SECONDS)

# The same for the readers of snapshots and logs, from the sample files. This builds all of Shoal with a sanitizer, which takes long.
fuzz-files:
	for name in rdb module_value log redis_aof; do \
		mkdir -p target/fuzz/$$name && \
		cargo +nightly fuzz run --fuzz-dir tests/fuzz $$name target/fuzz/$$name tests/it/samples -- -max_total_time=$(FUZZ_SECONDS) || exit; \
	done

# Likewise for the parsers of JSON text, paths and CBOR, and of search queries, schemas and aggregations.
fuzz-json:
	for name in json_text json_path json_cbor search aggregation; do \
		mkdir -p target/fuzz/$$name && \
		cargo +nightly fuzz run --fuzz-dir tests/fuzz $$name target/fuzz/$$name -- -max_total_time=$(FUZZ_SECONDS) || exit; \
	done

# The unsafe code of the store under Miri, which knows what the compiler may assume of it; needs a nightly compiler with miri,
# which works with no other wrapper of the compiler.
miri:
	CARGO_BUILD_RUSTC_WORKSPACE_WRAPPER= MIRIFLAGS="-Zmiri-disable-isolation" cargo +nightly miri test --package shoal-store --features compression --lib -- $(MIRI_TESTS)

MIRI_TESTS ?= entry::

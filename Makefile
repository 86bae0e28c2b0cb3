# What people do with this repository. `make test` is the whole test suite.

.PHONY: run cluster deb check test build-tests host test-host features lowest-versions test-upgrade previous has-previous sim test-operator test-history test-pods lint lint-scripts bench-compare bench-compare-quick bench-targets bench-counts instructions record-instructions shared-lines fuzz fuzz-files fuzz-json miri

# The same packages and features everywhere, so that each crate is built once.
ALL := --workspace --all-features
# Optimised nodes take a third of the processor time. That repays their longer build in the whole suite, but not in the unit tests.
OPTIMISED := $(ALL) --config profile.dev.package.shoal.opt-level=1 --config profile.dev.package.shoal.incremental=false
INTEGRATION := $(OPTIMISED) --test '*' --bins --examples

run:
	cargo run --release

# Three nodes on this machine, on ports 6379 to 6381, with a dashboard, until it is interrupted; PORT=7001 has them use 7001 to 7003.
cluster:
	cargo build --release
	conf/three-nodes target/release/shoal $(PORT)

# A Debian package, in target/debian. Needs cargo-deb (cargo install --locked cargo-deb) and dpkg-dev.
deb:
	cargo deb --locked --package shoal --profile dist

# The lints, and the tests that need no other program and start no cluster.
check: lint
	cargo test $(ALL) --lib --test tidy --test old_paths --test loom
	cargo test $(ALL) --doc

# Rust first, then real clients against a node. The differential tests and the transcripts' oracle want
# redis-server and memcached, the clients' suites python3, node, php, ruby, perl and gcc: what is missing is skipped and said so.
test:
	failed=0; \
	cargo test $(ALL) --lib --no-fail-fast || failed=1; \
	cargo test $(OPTIMISED) --doc --no-fail-fast || failed=1; \
	cargo test $(INTEGRATION) --no-fail-fast && exit $$failed
	tests/clients/run

# What `test` and `instructions` run.
build-tests:
	cargo test $(ALL) --lib --test tidy --no-run --quiet
	cargo test $(INTEGRATION) --no-run --quiet

# A rolling upgrade from the previous release, which is built from the history with the same dependencies. Its own crates
# get another profile and its binary another name, or cargo would take them for those of this tree.
PREVIOUS ?= 199ca145

test-upgrade: target/previous/$(PREVIOUS)/shoal
	SHOAL_PREVIOUS=$< cargo test $(OPTIMISED) --test it upgrade::

previous: target/previous/$(PREVIOUS)/shoal

has-previous:
	git cat-file -e $(PREVIOUS)^{commit}

target/previous/%/shoal: | has-previous
	mkdir -p $(@D)/source
	git archive $* | tar -x -m -C $(@D)/source
	sed -i '/^\[\[bin\]\]/,/^path/s/^name = .*/name = "shoal-previous"/' $(@D)/source/Cargo.toml
	cargo build --locked --manifest-path $(@D)/source/Cargo.toml --target-dir target --bin shoal-previous \
		--config profile.dev.package.shoal.debug=false --config profile.dev.package.shoal-protocol.debug=false
	mv target/debug/shoal-previous $@

# A program that embeds Shoal without its default features, beside another mimalloc, Lua and TLS provider. Its tests also put
# such a node into a cluster with a full one. When Shoal's version or dependencies change, cargo updates its lock file.
HOST := --manifest-path tests/host/Cargo.toml --target-dir target/host

host:
	CARGO_INCREMENTAL=0 cargo build $(HOST) --all-targets

test-host: host
	target/host/debug/shoal-host
	cargo test $(ALL) --no-run --test tidy
	CARGO_INCREMENTAL=0 SHOAL_BINARY=$(CURDIR)/target/debug/shoal cargo test $(HOST)

# Whether the library compiles with each of its features alone.
features:
	for feature in mimalloc lua admin tls tower-sessions; do \
		cargo clippy --no-default-features --features $$feature --lib -- -D warnings || exit; \
	done

# Whether Shoal compiles with the lowest versions that Cargo.toml allows; needs a nightly compiler. It works on a copy without
# the tests' dependencies, which would raise some versions.
lowest-versions:
	rm -rf target/lowest/source
	mkdir -p target/lowest/source
	git ls-files -z | xargs -0 cp -p --parents -t target/lowest/source
	cd target/lowest/source && \
		sed -i '/^\[dev-dependencies\]/,/^$$/d; /^members = /d; /^opt-level = /d' Cargo.toml protocol/Cargo.toml && \
		cargo +nightly generate-lockfile -Zdirect-minimal-versions && \
		cargo check --locked --all-features --target-dir ..

# A cluster in one thread, by so many seeds: what goes wrong in each follows from its seed.
SEEDS ?= 1000
FIRST ?= 1

sim:
	SHOAL_SIM_SEEDS=$(SEEDS) SHOAL_SIM_FIRST=$(FIRST) cargo test $(ALL) --test sim -- --nocapture

# The model of an operator on real processes: about half a minute for each seed. SHOAL_BINARY names another binary to test.
test-operator: SEEDS = 30
test-operator:
	SHOAL_OPERATOR_SEEDS=$(SEEDS) SHOAL_OPERATOR_FIRST=$(FIRST) cargo test $(ALL) --test it operator:: -- --nocapture

# The checker of histories on real processes: four minutes for each seed.
test-history: SEEDS = 5
test-history:
	for seed in $$(seq $(FIRST) $$(($(FIRST) + $(SEEDS) - 1))); do \
		SHOAL_HISTORY_SEED=$$seed SHOAL_HISTORY_SECONDS=120 cargo test $(ALL) --test it histories::serializable -- --nocapture || exit; \
	done

# The pods of the Helm chart also turn TLS on, get another authority, and return with old volumes; needs helm, and root for network namespaces.
test-pods:
	cargo test $(ALL) --test it packages::kubernetes -- --include-ignored

# The check with optimisation finds what only stops a release build, such as the cycle between an async closure and the
# table of directives.
lint:
	cargo fmt --all --check
	cargo fmt --check --manifest-path tests/host/Cargo.toml
	cargo clippy $(ALL) --all-targets -- -D warnings
	cargo clippy --no-default-features --lib -- -D warnings
	cargo check $(ALL) --lib --config profile.dev.package.shoal.opt-level=3 --config profile.dev.package.shoal.incremental=false
	python3 .ci/licences
	if command -v cargo-deny >/dev/null; then .ci/deny; else echo "cargo-deny is not installed: advisories were not looked up"; fi

# The shell, Python and JavaScript of the tests, and the dashboard. Needs shellcheck, and installs ruff, mypy and eslint.
lint-scripts: target/tools/python/bin/ruff
	shellcheck -x .ci/run tests/clients/run tests/clients/nodes.sh tests/clients/tools/*.sh conf/debian/post* conf/completions/shoal.bash tests/it/packages/machine.sh
	$< check --no-cache tests/clients/recipes benches/*.py
	$< format --no-cache --check --line-length 110 tests/clients/recipes benches/*.py
	$(<D)/mypy --cache-dir /dev/null --follow-imports silent --disallow-untyped-defs benches/cluster_counts.py benches/shared_lines.py
	tests/clients/run --install
	tests/clients/node/node_modules/.bin/eslint -c tests/clients/node/eslint.config.mjs tests/clients src/admin/page

target/tools/python/bin/ruff:
	python3 -m venv target/tools/python
	target/tools/python/bin/pip install --quiet --disable-pip-version-check ruff==0.17.8 mypy==2.5.0

# Full: about two hours, or half that with OPTIONS='--rounds 3'. Wants the servers that the tests compare with, and nothing else running. It draws charts in CHARTS.
CHARTS ?= target/charts
COMPARE := PATH="$$PATH:$(CURDIR)/target/tools/bin" cargo run --release --package shoal-compare --

bench-compare:
	cargo build --profile dist
	tests/clients/run --install
	$(COMPARE) all --charts $(CHARTS) $(OPTIONS)
	cargo bench --profile dist --bench embedded

bench-compare-quick:
	cargo build --profile dist
	tests/clients/run --install
	$(COMPARE) all --quick

# Only the headline figures: ten minutes.
bench-targets:
	cargo build --profile dist
	tests/clients/run --install
	$(COMPARE) targets --charts $(CHARTS)

# The instructions and the messages that three nodes take per request; needs valgrind, and root for real-time scheduling.
bench-counts:
	cargo build --release
	benches/cluster_counts.py target/release/shoal

# The instructions that a node takes per request, against benches/instructions.txt; needs valgrind. This counts in the unoptimised
# build, so it shows work that was added, but not what the optimiser makes of it.
instructions record-instructions:
	cargo test $(ALL) --no-run --test tidy
	benches/instructions.py target/debug/shoal $(if $(filter record-%,$@),--write)

# Whether GET and SET store to a cache line that all workers write; needs valgrind, pkg-config and gcc.
shared-lines:
	cargo build --release
	benches/shared_lines.py target/release/shoal

# A minute for each codec; needs a nightly compiler and cargo-fuzz. `make -j fuzz` runs them side by side. It begins with the inputs
# in protocol/fuzz/corpus and keeps what it finds in target/fuzz.
FUZZ_SECONDS ?= 60
FUZZ_TARGETS := $(basename $(notdir $(wildcard protocol/fuzz/fuzz_targets/*.rs)))

fuzz: $(FUZZ_TARGETS:%=fuzz-%)

fuzz-%:
	mkdir -p target/fuzz/$*
	cd protocol && cargo +nightly fuzz run $* ../target/fuzz/$* fuzz/corpus/$* -- -max_total_time=$(FUZZ_SECONDS)

# The same for the readers of snapshots and logs, from the sample files. This builds all of Shoal with a sanitizer, which takes long.
fuzz-files:
	for name in rdb module_value log redis_aof; do \
		mkdir -p target/fuzz/$$name && \
		cargo +nightly fuzz run --fuzz-dir tests/fuzz $$name target/fuzz/$$name tests/it/samples -- -max_total_time=$(FUZZ_SECONDS) || exit; \
	done

# Likewise for the parsers of JSON text, paths and CBOR, and of search queries and schemas.
fuzz-json:
	for name in json_text json_path json_cbor search; do \
		mkdir -p target/fuzz/$$name && \
		cargo +nightly fuzz run --fuzz-dir tests/fuzz $$name target/fuzz/$$name -- -max_total_time=$(FUZZ_SECONDS) || exit; \
	done

# The unsafe code of the store under Miri, which knows what the compiler may assume of it; needs a nightly compiler with miri.
miri:
	MIRIFLAGS="-Zmiri-disable-isolation" cargo +nightly miri test --lib -- $(MIRI_TESTS)

MIRI_TESTS ?= store::entry

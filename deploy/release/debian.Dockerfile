# The machine of deploy/release/in-debian: what .ci/run and deploy/pgo/build need before .ci/tools installs the rest.
FROM rust:1.95-bookworm
RUN rustup component add clippy llvm-tools rustfmt
RUN apt-get update \
    && apt-get install --yes --no-install-recommends curl e2fsprogs git procps python3-venv
COPY --from=node:20-bookworm-slim /usr/local /usr/local
COPY --from=mambaorg/micromamba:2.3.2 /bin/micromamba /usr/local/bin/
# The mounted checkout belongs to a user of the host.
RUN git config --system safe.directory '*'

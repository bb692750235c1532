# One node. Build from the root of the repository:
#   docker build -f deploy/docker/Dockerfile -t magpiemq .
# Any image with a Rust toolchain, a C linker and Debian 12's C library or an older one can be the builder.
ARG BUILDER=rust:1.95-slim-bookworm
ARG RUNTIME=debian:bookworm-slim

# The manifests, with an empty program in place of each target. An edit of the sources leaves this result unchanged, so the layer with the
# compiled dependencies stays cached. A cache mount would need BuildKit, which Debian 12's docker-compose does not use.
FROM ${BUILDER} AS skeleton
# Compose builds an image that it cannot find, and would give these sources the name of the operator's image.
ARG NODE_IMAGE
RUN [ -z "${NODE_IMAGE}" ] || { echo "NODE_IMAGE is ${NODE_IMAGE}: pull or load that image and leave out --build, or unset NODE_IMAGE" >&2; exit 1; }
WORKDIR /src
COPY . .
RUN cargo metadata --no-deps --format-version 1 >/metadata.json \
    && find crates proto tests ! -type d ! -name Cargo.toml -delete \
    && for file in $(grep -o '"src_path":"[^"]*"' /metadata.json | cut -d'"' -f4); do echo '#![allow(warnings)] fn main() {}' >"$file"; done \
    && rm -r deploy docs \
    && find . -type d -empty -delete

FROM ${BUILDER} AS build
# `dist` makes the smallest and fastest binary, `release` builds sooner, and `dev` is a debug build for trials.
ARG PROFILE=dist
WORKDIR /src
ENV CARGO_NET_RETRY=10 CARGO_INCREMENTAL=0
COPY --from=skeleton /src .
# Cargo compares file times, and would take the compiled empty programs for newer than the real sources. So they are removed.
RUN cargo build --locked --profile "${PROFILE}" --package magpie-cli --bin magpie \
    && cargo clean --locked --profile "${PROFILE}" --workspace
COPY proto proto
COPY crates crates
COPY deploy/monitoring/alerts.yml deploy/monitoring/
COPY deploy/compose/vanished-nodes.lua deploy/compose/
# For `magpie --version`, since the context has no git: --build-arg MAGPIE_COMMIT="$(git rev-parse --short=10 HEAD)"
# A new value repeats every RUN below it.
ARG MAGPIE_COMMIT
# Merged identical functions and packed relocations make the binary a tenth smaller. They need LLD, which Rust uses on x86-64.
RUN if [ "$(uname -m)" = x86_64 ]; then set -- -Clink-arg=-Wl,--icf=all,-z,pack-relative-relocs; fi \
    && cargo rustc --locked --profile "${PROFILE}" --package magpie-cli --bin magpie -- "$@" \
    && strip -o /magpie target/*/magpie \
    && rm -rf target

# deploy/release/image builds this stage alone, around an existing binary.
FROM ${RUNTIME}
# Public CA certificates, for JWKS URLs and HTTP authenticators that use HTTPS.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/*
# A fixed uid, so that a volume's owner is the same on every host.
RUN useradd --system --uid 10001 --user-group --no-create-home --home-dir /var/lib/magpie magpie \
    && install -d -o magpie -g magpie -m 0700 /var/lib/magpie
COPY --from=build /magpie /usr/local/bin/magpie
COPY deploy/docker/compose-entrypoint /usr/local/bin/
# The configuration file and environment variables override these defaults.
COPY deploy/docker/defaults.toml /etc/magpie/defaults.toml
# COPY keeps the modes of the clone, which depend on its umask.
RUN chmod a+rX /usr/local/bin/compose-entrypoint /etc/magpie /etc/magpie/defaults.toml
USER magpie
VOLUME /var/lib/magpie
ENV MAGPIE_DEFAULTS=/etc/magpie/defaults.toml
EXPOSE 1883 8883 8083 8084 7883 9883
# Checks liveness only: a node that is draining or has lost the quorum must not be restarted. Load balancers use /readyz.
HEALTHCHECK --interval=5s --timeout=4s --start-period=60s --retries=3 CMD ["magpie", "health", "--live"]
ENTRYPOINT ["magpie"]
CMD ["start"]

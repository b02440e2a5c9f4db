# One static binary in an image that holds little else: no shell, no libc, and only a numeric user.
#
#     docker build -t lograft .
#     docker run -p 127.0.0.1:2379:2379 -e LOGRAFT_LISTEN_PEER_URLS=http://127.0.0.1:2380 \
#         -v lograft:/var/lib/lograft lograft                                  # a cluster of one node, without peers
#     docker-compose up -d --build                                             # three nodes, of a debug build
#
# It needs no BuildKit. If no image registry can be reached, scripts/release-parts/stand-in-image builds the base image.

# This stage extracts the Cargo manifests and gives each crate empty sources, for caching the dependency build.
FROM rust:1.95-slim-bookworm AS manifests
WORKDIR /all
COPY . .
RUN mkdir /build && cp Cargo.toml Cargo.lock /build \
    && for manifest in Cargo.toml crates/*/Cargo.toml testing/*/Cargo.toml; do \
           crate="/build/$(dirname "$manifest")" \
           && mkdir -p "$crate/src" && cp "$manifest" "$crate" && touch "$crate/src/lib.rs" || exit 1; \
       done \
    && cd /build && echo 'fn main() {}' | tee crates/proto/build.rs src/main.rs > testing/node-sim/src/main.rs

FROM rust:1.95-slim-bookworm AS build
WORKDIR /build

# With an explicit target, the flags apply only to the program. Build scripts and procedural macros must stay dynamic.
ENV RUSTFLAGS="-C target-feature=+crt-static" CARGO_TERM_COLOR=never
ENV CARGO_PROFILE_RELEASE_DEBUG=line-tables-only CARGO_INCREMENTAL=0

# Cargo's profile. `dev` builds sooner, but is not for production or measurements.
ARG PROFILE=release

# Build the dependencies first, with the empty sources: only a change of a manifest or the lock file rebuilds this
# layer. A manifest must give the `path` of each bench, test or example that it declares, or cargo looks for the file
# here. Then remove the artefacts of the empty crates, or cargo would consider them newer than the sources that come
# next.
COPY --from=manifests /build ./
RUN target="$(rustc -vV | sed -n 's/^host: //p')" \
    && cargo build --locked --profile "$PROFILE" -p lograft --bin lograft --target "$target" \
    && for crate in $(sed -n 's/^name = "\(lograft[a-z-]*\)"$/\1/p' Cargo.toml crates/*/Cargo.toml | sort -u); do \
           cargo clean --profile "$PROFILE" --package "$crate" --target "$target" \
           && cargo clean --profile "$PROFILE" --package "$crate"; \
       done \
    && rm -r src crates testing

# The debug symbols stay in this stage, as /lograft.debug. To reach them, build with `--target build`.
COPY . .
RUN target="$(rustc -vV | sed -n 's/^host: //p')" \
    && cargo build --locked --profile "$PROFILE" -p lograft --bin lograft --target "$target" \
    && objcopy --only-keep-debug target/"$target"/*/lograft /lograft.debug \
    && objcopy --strip-all --add-gnu-debuglink=/lograft.debug target/"$target"/*/lograft /lograft \
    && mkdir -p -m 700 /data/lograft /data/certs \
    && mkdir -m 700 /data/certs/n1 /data/certs/n2 /data/certs/n3 /data/certs/admin

FROM scratch
COPY --from=build /lograft /lograft
# For backups to S3.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
# An empty named volume takes its owner and mode from the directory it is mounted on, so the node can write without
# root.
COPY --from=build --chown=65532:65532 /data /var/lib
USER 65532:65532
VOLUME /var/lib/lograft
EXPOSE 2379 2380

# In a container, the node listens on all interfaces. A cluster must also set names and advertised addresses, as in
# docker-compose.yml. These are the image's defaults: a flag, a LOGRAFT_ variable or a config file overrides each.
ENV LOGRAFT_IMAGE_DATA_DIR=/var/lib/lograft \
    LOGRAFT_IMAGE_LISTEN_CLIENT_URLS=http://[::]:2379 \
    LOGRAFT_IMAGE_ADVERTISE_CLIENT_URLS=http://127.0.0.1:2379 \
    LOGRAFT_IMAGE_LISTEN_PEER_URLS=http://[::]:2380 \
    LOGRAFT_IMAGE_INITIAL_ADVERTISE_PEER_URLS=http://127.0.0.1:2380

# Liveness, not readiness: Docker Swarm publishes only the names of healthy containers, and members need each other's.
HEALTHCHECK --interval=10s --timeout=5s --start-period=10s --retries=3 \
    CMD ["/lograft", "health", "--alive", "--endpoints", "127.0.0.1:2379"]
ENTRYPOINT ["/lograft"]
CMD ["serve"]

# The image for Docker Compose and Kubernetes. Build it from the repository root:
#   docker build -f examples/deploy/Dockerfile -t bank .

# Both images must have the same Debian release, so that the glibc versions match.
ARG BUILD_IMAGE=rust:1.100.1-slim-trixie
ARG RUNTIME_IMAGE=debian:trixie-slim

FROM $BUILD_IMAGE AS build
# Stops rustup from downloading a second toolchain with the components in rust-toolchain.toml.
ENV RUSTUP_TOOLCHAIN=1.100.1
WORKDIR /source
COPY . .
# `-p` leaves out the test kit and its bug injection code. The cache mounts speed up rebuilds, but are
# not part of the image, so the binaries must be copied out.
#
# Cargo detects changes by modification time, so sources from an archive or an older checkout would
# silently get the cached binaries. Touch every file that differs from the last complete build.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/source/target \
    touch target/checksums && mv target/checksums /tmp/previous \
    && find . -path ./target -prune -o -type f -exec sha256sum {} + > /tmp/checksums \
    && grep -vxFf /tmp/previous /tmp/checksums | cut -d ' ' -f 3- | xargs -r -d '\n' touch \
    && cargo build --release --locked -p sixbells-examples --example deploy \
    && cp target/release/examples/deploy /bank \
    && cargo build --release --locked --manifest-path cli/Cargo.toml --target-dir target/cli \
    && cp target/cli/release/sixbells /sixbells \
    && mv /tmp/checksums target/checksums

FROM $RUNTIME_IMAGE
# curl is for the health check.
RUN apt-get update \
    && apt-get install -y --no-install-recommends curl \
    && rm -rf /var/lib/apt/lists/*
# A new volume inherits this directory's owner. The node could not write to one owned by root.
RUN install -d -o 10001 -g 10001 -m 700 /data
COPY --from=build /bank /sixbells /usr/local/bin/
# Kubernetes needs a numeric user ID to verify `runAsNonRoot`.
USER 10001:10001
ENV SIXBELLS_DATA_DIR=/data
# A single malloc arena uses less memory than one per thread.
ENV MALLOC_ARENA_MAX=1
# Use the exec form. With the shell form, SIGTERM would not reach the node.
ENTRYPOINT ["bank"]

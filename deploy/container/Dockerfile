# From the project's root: docker build -f deploy/container/Dockerfile -t hovercraft:0.2.0 .
#
# That compiles the project. To use a binary that you already have, add
# `--build-context prebuilt=DIRECTORY`. The binary must be named PROGRAM, and run on Debian 12 with
# the image's architecture.

# Set this to your own binary's name if you copied `deploy` into your project.
ARG PROGRAM=hovercraft

# The binary is compiled and packed on the same system, which therefore has all its libraries.
FROM rust:1-bookworm AS base

FROM base AS build
ARG PROGRAM
# --no-default-features leaves out `sim`, `bench`, `http`, `top` and `xdp`.
ARG CARGO_OPTIONS="--profile fastest --features opentelemetry"
# The commit that `hovercraft --version` shows: --build-arg HOVERCRAFT_COMMIT=$(git rev-parse HEAD)
ARG HOVERCRAFT_COMMIT=
WORKDIR /source
COPY . .
RUN cargo build --locked --bin "$PROGRAM" $CARGO_OPTIONS \
    && install -D --strip -t /built target/*/"$PROGRAM"

# A build context with this name replaces the stage, and then nothing is compiled.
FROM scratch AS prebuilt
COPY --from=build /built /

# A build context with this name fills /usr/share/doc. Releases pass their license notices in it.
FROM scratch AS doc

# The scripts of deploy/compose need a shell, which the final image doesn't have.
FROM base AS compose-tools
ARG PROGRAM
# A new volume gets the owner and mode of the directory that it's mounted on.
RUN install -d -m 700 -o 65532 -g 65532 /cluster /client
COPY --chmod=755 deploy/compose/bin/* /usr/bin/
COPY --chmod=644 deploy/compose/cluster.toml /etc/
COPY --chmod=755 --from=prebuilt /$PROGRAM /usr/bin/hovercraft
USER 65532:65532

FROM base AS root
# --build-arg REDIS=yes adds Debian's redis-server and redis-cli to the image.
ARG REDIS=
RUN [ -z "$REDIS" ] \
    || { apt-get update && apt-get install --yes --no-install-recommends redis-server; }
COPY --chmod=755 deploy/container/make-root /
ARG PROGRAM
COPY --chmod=755 --from=prebuilt /$PROGRAM /hovercraft
RUN /make-root /hovercraft /image ${REDIS:+redis-server redis-cli}

FROM scratch
COPY --from=root /image /
COPY --from=doc / /usr/share/doc/
USER 65532:65532
# Fails the build if the binary needs another architecture or a newer C library.
RUN ["/usr/bin/hovercraft", "--version"]
# Redis keeps its checkpoints in TMPDIR.
ENV TMPDIR=/var/lib/hovercraft PATH=/usr/bin
VOLUME /var/lib/hovercraft
EXPOSE 7400/udp 7401/udp 7401/tcp 7409/tcp
ENTRYPOINT ["/usr/bin/hovercraft"]

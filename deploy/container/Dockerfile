# From the repository root: docker build -f deploy/container/Dockerfile -t hovercraft:0.1.0 .
FROM rust:1-bookworm AS build
# Set this to your own binary's name if you copied `deploy` into your project.
ARG PROGRAM=hovercraft
# --no-default-features leaves out `sim`, `bench`, `http`, `top` and `xdp`.
ARG CARGO_OPTIONS="--profile fastest --features opentelemetry"
# --build-arg REDIS=yes adds Debian's redis-server and redis-cli to the image.
ARG REDIS=
RUN [ -z "$REDIS" ] || { apt-get update && apt-get install --yes --no-install-recommends redis-server; }
# The commit that `hovercraft --version` shows: --build-arg HOVERCRAFT_COMMIT=$(git rev-parse HEAD)
ARG HOVERCRAFT_COMMIT=
WORKDIR /source
COPY . .
RUN cargo build --locked --bin "$PROGRAM" $CARGO_OPTIONS \
    && deploy/container/make-root target/*/"$PROGRAM" /image ${REDIS:+redis-server redis-cli}

FROM scratch
COPY --from=build /image /
USER 65532:65532
# Redis keeps its checkpoints in TMPDIR.
ENV TMPDIR=/var/lib/hovercraft PATH=/usr/bin
VOLUME /var/lib/hovercraft
EXPOSE 7400/udp 7401/udp 7401/tcp 7409/tcp
ENTRYPOINT ["/usr/bin/hovercraft"]

# In the root of the repository: docker build -f deploy/container/Dockerfile -t hovercraft:0.1.0 .
FROM rust:1-bookworm AS build
# The name of your own program, if you have copied `deploy` into its project.
ARG PROGRAM=hovercraft
# With --no-default-features the program has no `sim`, `bench`, `http`, `top` and `xdp`.
ARG CARGO_OPTIONS="--profile fastest --features opentelemetry"
# With --build-arg REDIS=yes the image also has Debian's redis-server and redis-cli.
ARG REDIS=
RUN [ -z "$REDIS" ] || { apt-get update && apt-get install --yes --no-install-recommends redis-server; }
# The commit that `hovercraft --version` names: --build-arg HOVERCRAFT_COMMIT=$(git rev-parse HEAD)
ARG HOVERCRAFT_COMMIT=
WORKDIR /source
COPY . .
RUN cargo build --locked --bin "$PROGRAM" $CARGO_OPTIONS \
    && deploy/container/make-root target/*/"$PROGRAM" /image ${REDIS:+redis-server redis-cli}

FROM scratch
COPY --from=build /image /
USER 65532:65532
# Redis keeps its checkpoints there.
ENV TMPDIR=/var/lib/hovercraft PATH=/usr/bin
VOLUME /var/lib/hovercraft
EXPOSE 7400/udp 7401/udp 7401/tcp 7409/tcp
ENTRYPOINT ["/usr/bin/hovercraft"]

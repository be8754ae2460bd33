# A node of a Warren cluster. From the top of the tree: docker build -f deploy/Dockerfile -t warren .
FROM rust:1.95-bookworm AS build
RUN apt-get update \
 && apt-get install -y --no-install-recommends clang libclang-dev protobuf-compiler \
 && rm -rf /var/lib/apt/lists/*
# RabbitMQ's image has this client of the HTTP API, and scripts run it inside the container.
RUN cargo install --locked --root /opt/rabbitmqadmin rabbitmqadmin@2.35.0
WORKDIR /src
COPY . .
RUN cargo build --release --locked --workspace --bins

FROM debian:bookworm-slim
RUN useradd --system --uid 999 --create-home --home-dir /var/lib/warren warren
COPY --from=build /src/target/release/warren /opt/rabbitmqadmin/bin/rabbitmqadmin /usr/local/bin/
# rabbitmqadmin loads the system's CA certificates even for plain HTTP.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
# One program under several names: scripts written for RabbitMQ call its tools.
RUN for name in warrenctl warren-perf rabbitmq-server rabbitmqctl rabbitmq-diagnostics rabbitmq-plugins rabbitmq-queues \
      rabbitmq-streams rabbitmq-upgrade; do ln -s warren "/usr/local/bin/$name"; done
# Environment variables override this file: see deploy/warren.toml. It is a file and not ENV so that commands without the
# container's environment (cron, su) find it as well. As in RabbitMQ's image, guest may connect from anywhere.
RUN mkdir /etc/warren && chown warren /etc/warren \
 && printf '%s\n' '[node]' 'data_dir = "/var/lib/warren/data"' '[amqp]' 'listen = ["0.0.0.0:5672"]' \
      '[management]' 'listen = ["0.0.0.0:15672"]' \
      '[prometheus]' 'listen = ["0.0.0.0:15692"]' \
      '[users]' 'loopback_users = []' >/etc/warren/warren.toml
USER warren
VOLUME /var/lib/warren
# With certificates (WARREN_TLS_CERT_FILE and so on), also 5671, 15671 and 15691.
EXPOSE 5672 7101 15672 15692
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["warrenctl", "-q", "ping"]
ENTRYPOINT ["warren"]

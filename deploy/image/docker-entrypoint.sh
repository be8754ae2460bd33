#!/bin/sh
# Runs its arguments. As root, it first gives the volume to the user rabbitmq, who then runs the broker's programs.
set -eu

if [ "$(id -u)" = 0 ]; then
  case ${1:-} in
    rabbitmq-server | warren)
      # This fails for what is mounted read-only, which the node then only has to read.
      chown --silent --recursive --no-dereference rabbitmq /var/lib/rabbitmq || true
      # The image leaves these open for any user that it may run as. Now that user is known.
      find /etc/rabbitmq /etc/rabbitmq/conf.d /var/lib/rabbitmq /var/log/rabbitmq -maxdepth 0 \
        -user rabbitmq -perm 1777 -exec chmod 755 {} + 2>/dev/null || true ;;
  esac
  case ${1:-} in
    rabbitmq* | warren*) exec setpriv --no-new-privs --reuid rabbitmq --regid rabbitmq --init-groups "$@" ;;
  esac
fi
exec "$@"

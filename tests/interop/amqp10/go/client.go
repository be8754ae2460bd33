// Package client only imports RabbitMQ's AMQP 1.0 client, so that the module's own tests can be run from here.
package client

import _ "github.com/rabbitmq/rabbitmq-amqp-go-client/pkg/rabbitmqamqp"

// Package client only imports RabbitMQ's stream client and what its tests need, so that they can be run from here.
package client

import (
	_ "github.com/onsi/ginkgo/v2"
	_ "github.com/onsi/gomega"
	_ "github.com/rabbitmq/rabbitmq-stream-go-client/pkg/ha"
)

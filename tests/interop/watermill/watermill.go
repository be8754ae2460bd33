// Package watermill only imports watermill-amqp, so that the module's own tests can be run from here.
package watermill

import _ "github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"

// paho.golang: a session that is resumed at another node, with each QoS and the properties of version 5.
package main

import (
	"context"
	"log"
	"net"
	"os"
	"reflect"
	"strings"

	"github.com/eclipse/paho.golang/paho"
)

var (
	ctx      = context.Background()
	nodes    = strings.Split(os.Getenv("WARREN_TEST_MQTT"), ",")
	top      = "interop/" + os.Getenv("RUN_ID")
	messages = make(chan *paho.Publish, 10)
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func equal(actual, expected any, what string) {
	if !reflect.DeepEqual(actual, expected) {
		log.Fatalf("%s: expected %v, got %v", what, expected, actual)
	}
}

// connect resumes the session, which then lasts for so many seconds.
func connect(node int, label string, expiry uint32, isPresent bool) *paho.Client {
	client := paho.NewClient(paho.ClientConfig{
		Conn: must(net.Dial("tcp", nodes[node%len(nodes)])),
		OnPublishReceived: []func(paho.PublishReceived) (bool, error){func(got paho.PublishReceived) (bool, error) {
			messages <- got.Packet
			return true, nil
		}},
	})
	answer := must(client.Connect(ctx, &paho.Connect{
		ClientID: top + label, KeepAlive: 30,
		Username: "guest", UsernameFlag: true, Password: []byte("guest"), PasswordFlag: true,
		Properties: &paho.ConnectProperties{SessionExpiryInterval: &expiry},
	}))
	equal(answer.SessionPresent, isPresent, "Session Present")
	return client
}

func main() {
	identifier := 7
	device := connect(0, "device", 60, false)
	granted := must(device.Subscribe(ctx, &paho.Subscribe{
		Subscriptions: []paho.SubscribeOptions{{Topic: top + "/+", QoS: 2}},
		Properties:    &paho.SubscribeProperties{SubscriptionIdentifier: &identifier},
	}))
	equal(granted.Reasons, []byte{2}, "SUBACK")
	equal(device.Disconnect(&paho.Disconnect{}), nil, "DISCONNECT")

	other := connect(1, "other", 0, false)
	user := paho.UserProperties{{Key: "b", Value: "1"}, {Key: "a", Value: "2"}, {Key: "b", Value: "3"}}
	for qos := range byte(3) {
		properties := &paho.PublishProperties{User: user, ResponseTopic: "r", CorrelationData: []byte{0, qos}}
		must(other.Publish(ctx, &paho.Publish{Topic: top + "/t", QoS: qos, Payload: []byte{qos}, Properties: properties}))
	}

	device = connect(2, "device", 0, true)
	// A message with QoS 0 does not wait for an absent session.
	for _, qos := range []byte{1, 2} {
		got := <-messages
		equal([]any{got.Topic, got.QoS, got.Payload}, []any{top + "/t", qos, []byte{qos}}, "a message")
		equal(
			[]any{got.Properties.User, got.Properties.ResponseTopic, got.Properties.CorrelationData, got.Properties.SubscriptionIdentifier},
			[]any{user, "r", []byte{0, qos}, &identifier}, "its properties",
		)
	}
	equal(must(device.Unsubscribe(ctx, &paho.Unsubscribe{Topics: []string{top + "/+"}})).Reasons, []byte{0}, "UNSUBACK")
}

//! AMQP 0-9-1, AMQP 1.0 and MQTT conformance tests over raw sockets, including the exact reply
//! texts.
//!
//! All cases share the same brokers, which the suite starts unless it is given some: see
//! [`warren_tests::brokers`]. Cases use the first node and, where it matters, publish through one
//! node and consume through another. With `WARREN_TEST_PEER=rabbitmq` the same cases run against a
//! real RabbitMQ 4.3; where we differ on purpose, `differences-for-clients.md` says so, and the
//! case expects what it says. That RabbitMQ must permit `transient_nonexcl_queues` and
//! `global_qos`. The cases of MQTT follow the standard where RabbitMQ does not: leave them out with
//! `--skip mqtt::`.

mod accounts;
mod acknowledgements;
mod amqp10;
mod argument_types;
mod arguments;
mod bridges;
mod case;
mod channel_prefetch;
mod channels;
mod closing;
mod command_lines;
mod confirms;
mod consumers;
mod content;
mod dead_letters;
mod definitions;
mod delays;
mod differences;
mod direct_reply;
mod duplicates;
mod exchanges;
mod expiry;
mod framing;
mod hashing;
mod histories;
mod http;
mod limits;
mod local_random;
mod message_groups;
mod mqtt;
mod negotiation;
mod operators;
mod poison;
mod policies;
mod policy_rules;
mod priorities;
mod queues;
mod quotas;
mod rate_limits;
mod retries;
mod rights;
mod routing;
mod selectors;
mod single_active;
mod stream_retention;
mod streams;
mod timeouts;
mod topology;
mod transactions;

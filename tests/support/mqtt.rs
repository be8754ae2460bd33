//! A blocking MQTT client that sends only what a test tells it to.
//!
//! [`Client::try_read`] and [`Client::attempt`] report a lost connection. The other methods panic
//! if the broker does not answer as it should.

use std::collections::VecDeque;
use std::net::TcpStream;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
pub use warren_mqtt::codec::{
    Connect, Packet, Properties, Publish, Qos, ReasonCode, SubscriptionOptions, Version,
};

use crate::amqp::{Input, PATIENCE, Socket};
use crate::cluster::{self, Cluster, await_some};

/// The three qualities of service, by their numbers.
pub const QOS: [Qos; 3] = [Qos::AtMostOnce, Qos::AtLeastOnce, Qos::ExactlyOnce];

/// An anonymous CONNECT of version 5, for a session that ends with its connection.
pub fn clean(client_id: &str) -> Connect {
    Connect {
        version: Version::V5,
        clean_start: true,
        client_id: client_id.to_owned(),
        ..Connect::default()
    }
}

/// An anonymous CONNECT of version 5 that resumes a session, or begins one that outlives its
/// connection by an hour.
pub fn persistent(client_id: &str) -> Connect {
    let properties = Properties {
        session_expiry_s: Some(3_600),
        ..Properties::default()
    };
    Connect {
        clean_start: false,
        properties,
        ..clean(client_id)
    }
}

/// A message without a packet id.
pub fn message(topic: &str, qos: u8, payload: impl AsRef<[u8]>) -> Publish {
    let payload = Bytes::copy_from_slice(payload.as_ref());
    Publish {
        topic: topic.to_owned(),
        qos: QOS[usize::from(qos)],
        payload,
        ..Publish::default()
    }
}

/// The options of a subscription that only chooses its QoS.
pub fn at(qos: u8) -> SubscriptionOptions {
    SubscriptionOptions {
        qos: QOS[usize::from(qos)],
        ..SubscriptionOptions::default()
    }
}

/// A message's payload as text.
pub fn text(message: &Publish) -> String {
    String::from_utf8_lossy(&message.payload).into_owned()
}

/// The connection has ended, or could not be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gone;

/// A connection. Dropping it closes the socket without DISCONNECT.
pub struct Client {
    pub socket: Socket,
    pub version: Version,
    /// Session Present of CONNACK.
    pub is_present: bool,
    /// The properties of CONNACK.
    pub granted: Properties,
    /// If it is set, a PUBREL that [`Client::acknowledge`] has not asked for is answered, and its
    /// packet id is added here.
    pub released: Option<Vec<u16>>,
    received_id: u16,
    last_id: u16,
    /// The messages that have arrived while the client waited for another packet.
    early: VecDeque<Publish>,
}

impl Client {
    /// A client that has sent nothing yet.
    pub fn over(socket: Socket, version: Version) -> Self {
        let (is_present, granted, released, received_id, last_id, early) = Default::default();
        Self {
            socket,
            version,
            is_present,
            granted,
            released,
            received_id,
            last_id,
            early,
        }
    }

    /// Connects to `host:port`. Fails with the code of CONNACK, or with `None` if there is none.
    pub fn attempt(address: &str, connect: &Connect) -> Result<Self, Option<ReasonCode>> {
        Self::attempt_over(
            Socket::over(TcpStream::connect(address).map_err(|_| None)?),
            connect,
        )
    }

    /// Like [`Client::attempt`], over a socket that may have TLS.
    pub fn attempt_over(socket: Socket, connect: &Connect) -> Result<Self, Option<ReasonCode>> {
        let mut client = Self::over(socket, connect.version);
        client.send(Packet::Connect(Box::new(connect.clone())));
        match client.try_read(PATIENCE) {
            Ok(Some(Packet::ConnAck {
                is_session_present,
                code: ReasonCode::SUCCESS,
                properties,
            })) => Ok(Self {
                is_present: is_session_present,
                granted: properties,
                ..client
            }),
            Ok(Some(Packet::ConnAck { code, .. })) => Err(Some(code)),
            Ok(Some(other)) => panic!("{other:?} instead of CONNACK"),
            Ok(None) | Err(Gone) => Err(None),
        }
    }

    #[track_caller]
    pub fn connect(address: &str, connect: &Connect) -> Self {
        match Self::attempt(address, connect) {
            Ok(client) => client,
            Err(code) => panic!(
                "{} is refused at {address} with {code:x?}",
                connect.client_id
            ),
        }
    }

    /// A packet id that the client has not used lately.
    pub fn next_id(&mut self) -> u16 {
        self.last_id = self.last_id % u16::MAX + 1;
        self.last_id
    }

    /// A failure shows up at a later read.
    pub fn send(&mut self, packet: Packet) {
        let mut bytes = BytesMut::new();
        packet.encode(self.version, &mut bytes);
        self.socket.send(&bytes);
    }

    /// The next packet; `None` if none arrives in time.
    pub fn try_read(&mut self, within: Duration) -> Result<Option<Packet>, Gone> {
        match self.early.pop_front() {
            Some(message) => Ok(Some(Packet::Publish(message))),
            None => self.read_socket(within),
        }
    }

    fn read_socket(&mut self, within: Duration) -> Result<Option<Packet>, Gone> {
        match self.socket.read(within, |input| {
            Packet::decode(input, self.version).expect("the broker's packet is valid")
        }) {
            Input::Frame(Packet::PubRel(id, _))
                if self.released.is_some() && id != self.received_id =>
            {
                self.released
                    .iter_mut()
                    .for_each(|released| released.push(id));
                self.send(Packet::PubComp(id, ReasonCode::SUCCESS));
                self.read_socket(within)
            }
            Input::Frame(packet) => Ok(Some(packet)),
            Input::Silence => Ok(None),
            Input::Gone => Err(Gone),
        }
    }

    /// The next packet that is no PUBLISH. Messages before it are kept for
    /// [`Client::receive`].
    #[track_caller]
    pub fn answer(&mut self) -> Packet {
        loop {
            match self
                .read_socket(PATIENCE)
                .expect("the connection is open")
                .expect("the broker answers in time")
            {
                Packet::Publish(message) => self.early.push_back(message),
                other => return other,
            }
        }
    }

    /// Sends a packet, and returns the [answer](Client::answer).
    #[track_caller]
    pub fn call(&mut self, packet: Packet) -> Packet {
        self.send(packet);
        self.answer()
    }

    /// Subscribes, and returns the code of SUBACK.
    #[track_caller]
    pub fn subscribe_with(
        &mut self,
        filter: &str,
        options: SubscriptionOptions,
        subscription_id: Option<u32>,
    ) -> ReasonCode {
        let packet_id = self.next_id();
        match self.call(Packet::Subscribe {
            packet_id,
            subscription_id,
            filters: vec![(filter.to_owned(), options)],
        }) {
            Packet::SubAck(other, codes) if other == packet_id && codes.len() == 1 => codes[0],
            other => panic!("{other:x?} instead of SUBACK"),
        }
    }

    /// Subscribes, and expects that this QoS is granted.
    #[track_caller]
    pub fn subscribe(&mut self, filter: &str, qos: u8) {
        assert_eq!(
            self.subscribe_with(filter, at(qos), None),
            ReasonCode(qos),
            "{filter}"
        );
    }

    /// Sends a message with a new packet id, and returns that.
    pub fn post(&mut self, message: Publish) -> u16 {
        let packet_id = if message.qos == Qos::AtMostOnce {
            0
        } else {
            self.next_id()
        };
        self.send(Packet::Publish(Publish {
            packet_id,
            ..message
        }));
        packet_id
    }

    /// Publishes with the whole exchange of the message's QoS, and returns the code of PUBACK or
    /// PUBREC.
    #[track_caller]
    pub fn try_publish(&mut self, message: Publish) -> ReasonCode {
        let qos = message.qos;
        let id = self.post(message);
        if qos == Qos::AtMostOnce {
            return ReasonCode::SUCCESS;
        }
        match (qos, self.answer()) {
            (Qos::AtLeastOnce, Packet::PubAck(other, code)) if other == id => code,
            (Qos::ExactlyOnce, Packet::PubRec(other, code)) if other == id => {
                if !code.is_error() {
                    assert_eq!(
                        self.call(Packet::PubRel(id, ReasonCode::SUCCESS)),
                        Packet::PubComp(id, ReasonCode::SUCCESS)
                    );
                }
                code
            }
            (_, other) => panic!("{other:x?} for the message with the id {id:x}"),
        }
    }

    /// Publishes, and expects no error.
    #[track_caller]
    pub fn publish(&mut self, message: Publish) {
        let code = self.try_publish(message);
        assert!(!code.is_error(), "{code:x?}");
    }

    /// The next message, which is not acknowledged.
    #[track_caller]
    pub fn receive(&mut self) -> Publish {
        match self.try_read(PATIENCE) {
            Ok(Some(Packet::Publish(message))) => message,
            other => panic!("{other:x?} instead of a message"),
        }
    }

    /// Acknowledges a message with the whole exchange of its QoS.
    #[track_caller]
    pub fn acknowledge(&mut self, &Publish { qos, packet_id, .. }: &Publish) {
        match qos {
            Qos::AtMostOnce => {}
            Qos::AtLeastOnce => self.send(Packet::PubAck(packet_id, ReasonCode::SUCCESS)),
            Qos::ExactlyOnce => {
                self.received_id = packet_id;
                assert_eq!(
                    self.call(Packet::PubRec(packet_id, ReasonCode::SUCCESS)),
                    Packet::PubRel(packet_id, ReasonCode::SUCCESS)
                );
                self.send(Packet::PubComp(packet_id, ReasonCode::SUCCESS));
            }
        }
    }

    /// The next message, which is acknowledged.
    #[track_caller]
    pub fn take(&mut self) -> Publish {
        let message = self.receive();
        self.acknowledge(&message);
        message
    }

    /// Pings, and returns the number of messages that have arrived before the answer and were not
    /// received yet.
    #[track_caller]
    pub fn ping(&mut self) -> usize {
        assert_eq!(self.call(Packet::PingReq), Packet::PingResp);
        self.early.len()
    }

    /// Waits until the broker closes the connection, and returns the code of its DISCONNECT. Skips
    /// all other packets.
    #[track_caller]
    pub fn ended(&mut self) -> Option<ReasonCode> {
        let mut last = None;
        while let Ok(packet) = self.try_read(PATIENCE) {
            last = Some(packet.expect("the broker closes the connection in time"));
        }
        if let Some(Packet::Disconnect(code, _)) = last {
            Some(code)
        } else {
            None
        }
    }

    /// Sends DISCONNECT, and waits until the broker closes the connection.
    #[track_caller]
    pub fn disconnect(mut self) {
        self.send(Packet::Disconnect(
            ReasonCode::SUCCESS,
            Properties::default(),
        ));
        assert_eq!(self.ended(), None);
    }
}

/// Connects to a node as a device does: it tries again while the cluster is unavailable.
#[track_caller]
pub fn connect(cluster: &Cluster, node: usize, connect: &Connect) -> Client {
    await_some(
        &format!("{} is let in", connect.client_id),
        cluster::PATIENCE,
        || match Client::attempt(&cluster.mqtt_address(node), connect) {
            Err(Some(ReasonCode::UNAVAILABLE)) => Err("the cluster is unavailable".to_owned()),
            other => Ok(other.expect("the login is valid")),
        },
    )
}

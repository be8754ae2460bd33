//! The actor of one exchange on one node: it owns the matcher, changes it, and publishes each new version.
//!
//! Messages do not come here; connections route with the published matcher.
//!
//! ```text
//! metadata actor -- Bound, Unbound --> ExchangeActor -- publishes --> Exchange::routes <-- reads -- connections
//!                <------ done --------
//! ```
//!
//! The metadata actor awaits the answer before it publishes the view that holds the new bindings, and with it a new
//! routing version: a reader that sees that version also sees these routes or newer ones.

use std::sync::Arc;

use actix::{Actor, Addr, ArbiterHandle, Context, Handler, Message, MessageResult};
use warren_core::exchange::Matcher;
use warren_core::metadata::{Binding, Exchange};

use crate::contain::contain;

/// The actor that updates and publishes one exchange's matcher on this node.
#[derive(Debug)]
pub struct ExchangeActor(ExchangeRoutes);

/// The core of [`ExchangeActor`]: one exchange's matcher on this node.
#[derive(Debug)]
pub struct ExchangeRoutes {
    exchange: Arc<Exchange>,
    /// The matcher that connections use to route messages.
    matcher: Arc<Matcher>,
    bindings: usize,
}

impl ExchangeActor {
    /// Starts the actor without bindings; existing ones are sent to it like new ones. An exchange must have only one
    /// actor on a node.
    pub fn start(arbiter: &ArbiterHandle, exchange: Arc<Exchange>) -> Addr<Self> {
        Self::start_in_arbiter(arbiter, move |_| Self(ExchangeRoutes::new(exchange)))
    }
}

impl ExchangeRoutes {
    /// Starts without bindings.
    pub fn new(exchange: Arc<Exchange>) -> Self {
        let matcher = Matcher::new(exchange.kind, &exchange.arguments.unpack());
        Self {
            exchange,
            matcher: Arc::new(matcher),
            bindings: 0,
        }
    }

    /// Changes the matcher and publishes it.
    pub fn update(&mut self, update: Update) {
        let mut matcher = Matcher::clone(&self.matcher);
        let updated = contain(|| {
            let (Update::Bound(binding) | Update::Unbound(binding)) = &update;
            let change = match update {
                Update::Bound(_) => Matcher::bind,
                Update::Unbound(_) => Matcher::unbind,
            };
            change(
                &mut matcher,
                &binding.routing_key,
                &binding.arguments.unpack(),
                &binding.target,
            );
        });
        if let Err(panic) = updated {
            // The update has failed, so the exchange keeps its previous routes.
            let exchange = self.exchange.resource();
            tracing::error!(%exchange, ?update, %panic, "a change of an exchange's bindings has failed and is ignored");
            return;
        }
        match update {
            Update::Bound(_) => self.bindings += 1,
            Update::Unbound(_) => self.bindings = self.bindings.saturating_sub(1),
        }
        self.matcher = Arc::new(matcher);
        self.exchange.publish_routes(self.matcher.clone());
    }
}

impl Actor for ExchangeActor {
    type Context = Context<Self>;
}

/// One change of an exchange's bindings. Answered when every reader can see it.
#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
pub enum Update {
    /// Adds a binding, which must not exist yet.
    Bound(Arc<Binding>),
    /// Removes a binding, which must exist.
    Unbound(Arc<Binding>),
}

impl Handler<Update> for ExchangeActor {
    type Result = ();

    fn handle(&mut self, update: Update, _: &mut Self::Context) {
        self.0.update(update);
    }
}

/// Asks an exchange for its [`Description`].
#[derive(Clone, Copy, Debug, Message)]
#[rtype(result = "Description")]
pub struct Describe;

/// An exchange as its actor sees it.
#[derive(Clone, Debug)]
pub struct Description {
    pub exchange: Arc<Exchange>,
    /// The number of bindings whose source is this exchange.
    pub bindings: usize,
}

impl Handler<Describe> for ExchangeActor {
    type Result = MessageResult<Describe>;

    fn handle(&mut self, _: Describe, _: &mut Self::Context) -> Self::Result {
        MessageResult(Description {
            exchange: self.0.exchange.clone(),
            bindings: self.0.bindings,
        })
    }
}

#[cfg(test)]
mod tests {
    use warren_core::exchange::Arrival;
    use warren_core::metadata::{Bind, Change, Destination, Effect};
    use warren_core::model::Table;

    use super::{Describe, ExchangeActor, Update};
    use crate::metadata::tests::{Node, declare, session};

    #[actix::test]
    async fn exchange_actors_publish_what_they_are_told() {
        let mut node = Node::bootstrapped();
        node.apply(&Change::DeclareQueue(declare("q")));
        let exchange = node.catalog().exchange("/", "amq.topic").expect("predeclared").clone();
        let actor = ExchangeActor::start(&actix::Arbiter::current(), exchange.clone());
        let binding = Bind {
            vhost: "/".into(),
            source: "amq.topic".into(),
            destination: Destination::Queue("q".into()),
            routing_key: "a.#".into(),
            arguments: Table::new(),
            session: session(1),
        };
        for (change, bindings) in [(Change::Bind(binding.clone()), 1), (Change::Unbind(binding), 0)] {
            for effect in node.apply(&change) {
                let update = match effect {
                    Effect::Bound { binding, .. } => Update::Bound(binding),
                    Effect::Unbound { binding, .. } => Update::Unbound(binding),
                    _ => continue,
                };
                actor.send(update).await.expect("the actor runs");
            }
            let routed = node
                .catalog()
                .route("/", "amq.topic", &Arrival::by_key(&["a.b"]))
                .expect("an exchange");
            assert_eq!(routed.len(), bindings);
            let description = actor.send(Describe).await.expect("the actor runs");
            assert_eq!(description.bindings, bindings);
            assert_eq!(description.exchange.id, exchange.id);
        }
    }
}

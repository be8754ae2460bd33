//! The actor of one exchange on one node. It owns the exchange's *matcher*, the index of its
//! bindings by which messages are routed. It changes the matcher, and publishes each new version to
//! the connections.
//!
//! Messages do not come here; connections route with the published matcher.
//!
//! ```text
//! metadata actor -- Bound, Unbound --> ExchangeActor -- publishes --> Exchange::routes <-- reads -- connections
//!                <------ done --------
//! ```
//!
//! The metadata actor awaits this actor's answer before it publishes the catalog with the new
//! bindings and a new routing version. So a connection that sees that version also sees these
//! routes or newer ones.
//!
//! If an update panics, the matcher is rebuilt from the catalog's bindings. If that panics too, the
//! exchange refuses messages on this node, and each later change of its bindings tries the rebuild
//! again.

use std::sync::Arc;

use actix::{Actor, Addr, ArbiterHandle, Context, Handler, Message, MessageResult};
use warren_directory::contain::contain;
use warren_machines::metadata::{Binding, Catalog, Exchange};
use warren_model::exchange::Matcher;

/// The actor that updates and publishes one exchange's matcher on this node.
#[derive(Debug)]
pub struct ExchangeActor(ExchangeRoutes);

/// The core of [`ExchangeActor`]: one exchange's matcher on this node.
#[derive(Debug)]
pub struct ExchangeRoutes {
    exchange: Arc<Exchange>,
    /// The matcher that connections use to route messages.
    matcher: Arc<Matcher>,
    /// The number of bindings whose source is this exchange.
    bindings: usize,
    /// Fault injection for tests: this many further calls of [`Self::apply_to`] panic.
    #[cfg(test)]
    panics: std::cell::Cell<u32>,
}

/// An update was not applied, so the matcher no longer agrees with the catalog.
#[derive(Clone, Copy, Debug)]
pub struct NeedsRebuild;

impl ExchangeActor {
    /// Starts the actor of `exchange` without bindings; the caller sends it the existing bindings
    /// as if they were new. An exchange must have only one actor on a node.
    pub fn start(arbiter: &ArbiterHandle, exchange: Arc<Exchange>) -> Addr<Self> {
        Self::start_in_arbiter(arbiter, move |_| Self(ExchangeRoutes::new(exchange)))
    }

    /// Sends binding updates to an exchange's actor in order, and returns once connections route by
    /// them. `catalog` is the metadata after the last update.
    pub async fn apply(actor: Addr<Self>, updates: Vec<Update>, catalog: Arc<Catalog>) {
        for update in updates {
            let Ok(result) = actor.send(update).await else {
                // Sending fails only if the node is stopping.
                return;
            };
            if let Err(NeedsRebuild) = result {
                // The rebuild uses the catalog, which includes the remaining updates, so they need
                // not be sent.
                let _ = actor.send(Rebuild(catalog)).await;
                return;
            }
        }
    }
}

impl ExchangeRoutes {
    /// Creates the routes of `exchange`, without bindings.
    pub fn new(exchange: Arc<Exchange>) -> Self {
        let matcher = Matcher::new(exchange.kind, &exchange.arguments.unpack());
        Self {
            exchange,
            matcher: Arc::new(matcher),
            bindings: 0,
            #[cfg(test)]
            panics: std::cell::Cell::new(0),
        }
    }

    /// Changes the matcher and publishes it. After an error, the published matcher is unchanged.
    pub fn update(&mut self, update: &Update) -> Result<(), NeedsRebuild> {
        if matches!(*self.matcher, Matcher::Failed) {
            return Err(NeedsRebuild);
        }
        let mut matcher = Matcher::clone(&self.matcher);
        let result = contain(|| self.apply_to(&mut matcher, update));
        if let Err(panic) = result {
            tracing::error!(
                exchange = %self.exchange.resource(),
                ?update,
                %panic,
                "an exchange has crashed; its routes are rebuilt"
            );
            return Err(NeedsRebuild);
        }

        match update {
            Update::Bound(_) => self.bindings += 1,
            Update::Unbound(_) => self.bindings = self.bindings.saturating_sub(1),
        }
        self.publish(matcher);
        Ok(())
    }

    /// Publishes a new matcher with the catalog's bindings, or [`Matcher::Failed`] if building it
    /// panics.
    fn rebuild(&mut self, catalog: &Catalog) {
        let exchange = Arc::clone(&self.exchange);
        let bindings = || catalog.bindings_from(&exchange.vhost, &exchange.name);
        self.bindings = bindings().count();
        let rebuilt = contain(|| {
            let mut matcher = Matcher::new(exchange.kind, &exchange.arguments.unpack());
            for binding in bindings() {
                self.apply_to(&mut matcher, &Update::Bound(Arc::clone(binding)));
            }
            matcher
        });

        match rebuilt {
            Ok(matcher) => self.publish(matcher),
            Err(panic) => {
                tracing::error!(
                    exchange = %exchange.resource(),
                    %panic,
                    "an exchange's routes cannot be rebuilt; it refuses messages"
                );
                self.publish(Matcher::Failed);
            }
        }
    }

    /// Adds the binding of `update` to `matcher`, or removes it from there.
    fn apply_to(&self, matcher: &mut Matcher, update: &Update) {
        #[cfg(test)]
        self.panic_if_asked();
        let (Update::Bound(binding) | Update::Unbound(binding)) = update;
        let arguments = binding.arguments.unpack();
        let rank = binding.rank(self.exchange.matching());
        match update {
            Update::Bound(_) => {
                matcher.bind(&binding.routing_key, &arguments, &binding.target, rank);
            }
            Update::Unbound(_) => {
                matcher.unbind(&binding.routing_key, &arguments, &binding.target, rank);
            }
        }
    }

    /// Makes connections route with `matcher` from now on.
    fn publish(&mut self, matcher: Matcher) {
        self.matcher = Arc::new(matcher);
        self.exchange.publish_routes(self.matcher.clone());
    }
}

impl Actor for ExchangeActor {
    type Context = Context<Self>;
}

/// One change of an exchange's bindings. The exchange's actor answers once all connections on this
/// node can see the change.
#[derive(Clone, Debug, Message)]
#[rtype(result = "Result<(), NeedsRebuild>")]
pub enum Update {
    /// Adds a binding, which must not exist yet.
    Bound(Arc<Binding>),
    /// Removes a binding, which must exist.
    Unbound(Arc<Binding>),
}

impl Handler<Update> for ExchangeActor {
    type Result = Result<(), NeedsRebuild>;

    fn handle(&mut self, update: Update, _: &mut Self::Context) -> Self::Result {
        self.0.update(&update)
    }
}

/// Tells an exchange's actor to rebuild its matcher from this catalog's bindings. The actor answers
/// once all connections on this node can see the new matcher.
#[derive(Message)]
#[rtype(result = "()")]
struct Rebuild(Arc<Catalog>);

impl Handler<Rebuild> for ExchangeActor {
    type Result = ();

    fn handle(&mut self, Rebuild(catalog): Rebuild, _: &mut Self::Context) {
        self.0.rebuild(&catalog);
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
    use std::sync::Arc;

    use actix::Actor as _;
    use warren_machines::metadata::{Bind, Change, Destination, Effect, Unroutable};
    use warren_model::exchange::RoutingInput;
    use warren_model::types::Table;

    use super::{Describe, ExchangeActor, ExchangeRoutes, Update};
    use crate::replicas::tests::catalog::{Node, declare, session};

    impl ExchangeRoutes {
        pub(super) fn panic_if_asked(&self) {
            let left = self.panics.get();
            self.panics.set(left.saturating_sub(1));
            assert_eq!(left, 0, "an injected panic");
        }
    }

    fn binding(routing_key: &str) -> Bind {
        Bind {
            vhost: "/".into(),
            source: "amq.topic".into(),
            destination: Destination::Queue("q".into()),
            routing_key: routing_key.into(),
            arguments: Table::new(),
            session: session(1),
        }
    }

    fn updates(node: &mut Node, change: &Change) -> Vec<Update> {
        let update = |effect: Effect| match effect {
            Effect::Bound { binding, .. } => Some(Update::Bound(binding)),
            Effect::Unbound { binding, .. } => Some(Update::Unbound(binding)),
            _ => None,
        };
        node.apply(change).into_iter().filter_map(update).collect()
    }

    #[actix::test]
    async fn an_exchange_that_panics_is_rebuilt_or_refuses_messages() {
        let routed = |node: &Node, key: &str| {
            let queues = node
                .catalog()
                .route("/", "amq.topic", &RoutingInput::by_key(&[key]));
            queues.map(|queues| queues.len())
        };
        for (panics, expected) in [(1, Ok(1)), (2, Err(Unroutable::ExchangeFailed))] {
            let mut node = Node::bootstrapped();
            node.apply(&Change::DeclareQueue(declare("q")));
            let routes = ExchangeRoutes::new(
                node.catalog()
                    .exchange("/", "amq.topic")
                    .expect("predeclared")
                    .clone(),
            );
            routes.panics.set(panics);
            let actor = ExchangeActor(routes).start();

            let mut batch = updates(&mut node, &Change::Bind(binding("a")));
            batch.extend(updates(&mut node, &Change::Bind(binding("b"))));
            ExchangeActor::apply(actor.clone(), batch, Arc::new(node.catalog().clone())).await;
            assert_eq!(
                (routed(&node, "a"), routed(&node, "b")),
                (expected, expected)
            );

            // The next change repairs a failed exchange.
            let batch = updates(&mut node, &Change::Unbind(binding("b")));
            ExchangeActor::apply(actor.clone(), batch, Arc::new(node.catalog().clone())).await;
            assert_eq!((routed(&node, "a"), routed(&node, "b")), (Ok(1), Ok(0)));
            assert_eq!(
                actor.send(Describe).await.expect("the actor runs").bindings,
                1
            );
        }
    }

    #[actix::test]
    async fn exchange_actors_publish_what_they_are_told() {
        let mut node = Node::bootstrapped();
        node.apply(&Change::DeclareQueue(declare("q")));
        let exchange = node
            .catalog()
            .exchange("/", "amq.topic")
            .expect("predeclared")
            .clone();
        let actor = ExchangeActor::start(&actix::Arbiter::current(), exchange.clone());
        for (change, bindings) in [
            (Change::Bind(binding("a.#")), 1),
            (Change::Unbind(binding("a.#")), 0),
        ] {
            let batch = updates(&mut node, &change);
            ExchangeActor::apply(actor.clone(), batch, Arc::new(node.catalog().clone())).await;
            let routed = node
                .catalog()
                .route("/", "amq.topic", &RoutingInput::by_key(&["a.b"]))
                .expect("an exchange");
            assert_eq!(routed.len(), bindings);
            let description = actor.send(Describe).await.expect("the actor runs");
            assert_eq!(description.bindings, bindings);
            assert_eq!(description.exchange.id, exchange.id);
        }
    }
}

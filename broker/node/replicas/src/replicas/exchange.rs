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
use warren_directory::contain::catch_panic;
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
    binding_count: usize,
    /// Fault injection for tests: this many further calls of [`Self::apply_to_matcher`] panic.
    #[cfg(test)]
    injected_panics_left: std::cell::Cell<u32>,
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
    pub async fn apply_updates(
        actor: Addr<Self>,
        updates: Vec<BindingUpdate>,
        catalog: Arc<Catalog>,
    ) {
        for update in updates {
            let Ok(result) = actor.send(update).await else {
                // Sending fails only if the node is stopping.
                return;
            };
            if let Err(NeedsRebuild) = result {
                // The rebuild uses the catalog, which includes the remaining updates, so they need
                // not be sent.
                let _ = actor.send(RebuildMatcher(catalog)).await;
                return;
            }
        }
    }
}

impl ExchangeRoutes {
    /// Creates the routes of `exchange`, without bindings.
    pub fn new(exchange: Arc<Exchange>) -> Self {
        let matcher = Matcher::new(exchange.kind, &exchange.arguments.decode());
        Self {
            exchange,
            matcher: Arc::new(matcher),
            binding_count: 0,
            #[cfg(test)]
            injected_panics_left: std::cell::Cell::new(0),
        }
    }

    /// Changes the matcher and publishes it. After an error, the published matcher is unchanged.
    pub fn update(&mut self, update: &BindingUpdate) -> Result<(), NeedsRebuild> {
        if matches!(*self.matcher, Matcher::Failed) {
            return Err(NeedsRebuild);
        }
        let mut matcher = Matcher::clone(&self.matcher);
        let result = catch_panic(|| self.apply_to_matcher(&mut matcher, update));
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
            BindingUpdate::Bound(_) => self.binding_count += 1,
            BindingUpdate::Unbound(_) => self.binding_count = self.binding_count.saturating_sub(1),
        }
        self.publish_matcher(matcher);
        Ok(())
    }

    /// Publishes a new matcher with the catalog's bindings, or [`Matcher::Failed`] if building it
    /// panics.
    fn rebuild(&mut self, catalog: &Catalog) {
        let exchange = Arc::clone(&self.exchange);
        let bindings = || catalog.bindings_from(&exchange.vhost, &exchange.name);
        self.binding_count = bindings().count();
        let rebuilt = catch_panic(|| {
            let mut matcher = Matcher::new(exchange.kind, &exchange.arguments.decode());
            for binding in bindings() {
                self.apply_to_matcher(&mut matcher, &BindingUpdate::Bound(Arc::clone(binding)));
            }
            matcher
        });

        match rebuilt {
            Ok(matcher) => self.publish_matcher(matcher),
            Err(panic) => {
                tracing::error!(
                    exchange = %exchange.resource(),
                    %panic,
                    "an exchange's routes cannot be rebuilt; it refuses messages"
                );
                self.publish_matcher(Matcher::Failed);
            }
        }
    }

    /// Adds the binding of `update` to `matcher`, or removes it from there.
    fn apply_to_matcher(&self, matcher: &mut Matcher, update: &BindingUpdate) {
        #[cfg(test)]
        self.panic_if_asked();
        let (BindingUpdate::Bound(binding) | BindingUpdate::Unbound(binding)) = update;
        let arguments = binding.arguments.decode();
        let rank = binding.sort_key(self.exchange.routing_kind());
        match update {
            BindingUpdate::Bound(_) => {
                matcher.bind(&binding.routing_key, &arguments, &binding.target, rank);
            }
            BindingUpdate::Unbound(_) => {
                matcher.unbind(&binding.routing_key, &arguments, &binding.target, rank);
            }
        }
    }

    /// Makes connections route with `matcher` from now on.
    fn publish_matcher(&mut self, matcher: Matcher) {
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
pub enum BindingUpdate {
    /// Adds a binding, which must not exist yet.
    Bound(Arc<Binding>),
    /// Removes a binding, which must exist.
    Unbound(Arc<Binding>),
}

impl Handler<BindingUpdate> for ExchangeActor {
    type Result = Result<(), NeedsRebuild>;

    fn handle(&mut self, update: BindingUpdate, _: &mut Self::Context) -> Self::Result {
        self.0.update(&update)
    }
}

/// Tells an exchange's actor to rebuild its matcher from this catalog's bindings. The actor answers
/// once all connections on this node can see the new matcher.
#[derive(Message)]
#[rtype(result = "()")]
struct RebuildMatcher(Arc<Catalog>);

impl Handler<RebuildMatcher> for ExchangeActor {
    type Result = ();

    fn handle(&mut self, RebuildMatcher(catalog): RebuildMatcher, _: &mut Self::Context) {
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
    pub binding_count: usize,
}

impl Handler<Describe> for ExchangeActor {
    type Result = MessageResult<Describe>;

    fn handle(&mut self, _: Describe, _: &mut Self::Context) -> Self::Result {
        MessageResult(Description {
            exchange: self.0.exchange.clone(),
            binding_count: self.0.binding_count,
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

    use super::{BindingUpdate, Describe, ExchangeActor, ExchangeRoutes};
    use crate::replicas::tests::catalog::{Node, declare, session};

    impl ExchangeRoutes {
        pub(super) fn panic_if_asked(&self) {
            let left = self.injected_panics_left.get();
            self.injected_panics_left.set(left.saturating_sub(1));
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

    fn updates(node: &mut Node, change: &Change) -> Vec<BindingUpdate> {
        let update = |effect: Effect| match effect {
            Effect::Bound { binding, .. } => Some(BindingUpdate::Bound(binding)),
            Effect::Unbound { binding, .. } => Some(BindingUpdate::Unbound(binding)),
            _ => None,
        };
        node.apply(change).into_iter().filter_map(update).collect()
    }

    #[actix::test]
    async fn an_exchange_that_panics_is_rebuilt_or_refuses_messages() {
        let routed = |node: &Node, key: &str| {
            let queues =
                node.catalog()
                    .route("/", "amq.topic", &RoutingInput::from_routing_keys(&[key]));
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
            routes.injected_panics_left.set(panics);
            let actor = ExchangeActor(routes).start();

            let mut batch = updates(&mut node, &Change::Bind(binding("a")));
            batch.extend(updates(&mut node, &Change::Bind(binding("b"))));
            ExchangeActor::apply_updates(actor.clone(), batch, Arc::new(node.catalog().clone()))
                .await;
            assert_eq!(
                (routed(&node, "a"), routed(&node, "b")),
                (expected, expected)
            );

            // The next change repairs a failed exchange.
            let batch = updates(&mut node, &Change::Unbind(binding("b")));
            ExchangeActor::apply_updates(actor.clone(), batch, Arc::new(node.catalog().clone()))
                .await;
            assert_eq!((routed(&node, "a"), routed(&node, "b")), (Ok(1), Ok(0)));
            assert_eq!(
                actor
                    .send(Describe)
                    .await
                    .expect("the actor runs")
                    .binding_count,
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
            ExchangeActor::apply_updates(actor.clone(), batch, Arc::new(node.catalog().clone()))
                .await;
            let routed = node
                .catalog()
                .route("/", "amq.topic", &RoutingInput::from_routing_keys(&["a.b"]))
                .expect("an exchange");
            assert_eq!(routed.len(), bindings);
            let description = actor.send(Describe).await.expect("the actor runs");
            assert_eq!(description.binding_count, bindings);
            assert_eq!(description.exchange.id, exchange.id);
        }
    }
}

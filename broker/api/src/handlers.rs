//! The one place through which every request passes, whichever front it comes from.
//!
//! ```text
//! request ── access and scope ── handler ── tenant filter ── reply
//!         └──────────────────── audit trail ───────────────┘
//! ```

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::OnceLock;

use futures_util::future::LocalBoxFuture;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::caller::on_behalf_of;
use crate::query::{EncodedAnswer, Query, decode_query};
use crate::{Answer, AuditTrail, Authority, Caller, Failure, Form, Operation, Reply, json};

/// An operation at work. It is boxed, because every crate that awaits an `async fn` compiles that
/// function again.
pub type Performing<'a, T> = LocalBoxFuture<'a, Result<T, Failure>>;

/// Answers a query with these fields; `None` if they are not the query's.
type QueryHandler = dyn Fn(Value) -> Option<LocalBoxFuture<'static, EncodedAnswer>> + Send + Sync;

/// A node's operations and queries, each with the service that it works with.
pub struct Handlers {
    authority: Authority,
    audit_trail: AuditTrail,
    operations: BTreeMap<&'static str, Box<dyn AnyOperation>>,
    queries: BTreeMap<&'static str, Box<QueryHandler>>,
}

impl Handlers {
    pub fn new(authority: Authority, audit_trail: AuditTrail) -> Self {
        Self {
            authority,
            audit_trail,
            operations: BTreeMap::new(),
            queries: BTreeMap::new(),
        }
    }

    /// # Panics
    ///
    /// If another operation has the same name.
    pub fn add<O: Operation>(&mut self, service: &O::Service) {
        let handler = Handler::<O> {
            service: service.clone(),
            authority: self.authority.clone(),
            audit_trail: self.audit_trail.clone(),
            form: OnceLock::new(),
            perform: |handler, operation, caller| Box::pin(handler.checked(operation, caller)),
        };
        let replaced = self.operations.insert(O::NAME, Box::new(handler));
        assert!(replaced.is_none(), "two operations are named {}", O::NAME);
    }

    /// # Panics
    ///
    /// If another query has the same name.
    pub fn add_query<Q: Query>(&mut self, service: &Q::Service) {
        let service = service.clone();
        self.add_encoded_query(Q::NAME, move |query: Q| {
            let service = service.clone();
            Box::pin(async move {
                let mut answer = EncodedAnswer::default();
                for row in query.answer(&service).await {
                    answer.rows.push(json::write(&row));
                    // The thread may be that of the metadata, and there may be a fleet of rows.
                    tokio::task::consume_budget().await;
                }
                answer
            })
        });
    }

    /// Adds a query that encodes its own answer, because it has binary data or rows of several
    /// types.
    ///
    /// # Panics
    ///
    /// If another query has the same name.
    pub fn add_encoded_query<Fields: DeserializeOwned>(
        &mut self,
        name: &'static str,
        answer: impl Fn(Fields) -> LocalBoxFuture<'static, EncodedAnswer> + Send + Sync + 'static,
    ) {
        let handler = move |fields| Some(answer(serde_json::from_value(fields).ok()?));
        let replaced = self.queries.insert(name, Box::new(handler));
        assert!(replaced.is_none(), "two queries are named {name}");
    }

    /// Performs an operation for a caller.
    ///
    /// # Panics
    ///
    /// If the operation was not [added](Self::add).
    pub fn perform<O: Operation>(&self, operation: O, caller: Caller) -> Performing<'_, O::Reply> {
        let handler = self
            .by_name(O::NAME)
            .and_then(|handler| (handler as &dyn Any).downcast_ref::<Handler<O>>())
            .unwrap_or_else(|| panic!("the operation {} has no handler", O::NAME));
        (handler.perform)(handler, operation, caller)
    }

    pub fn audit_trail(&self) -> &AuditTrail {
        &self.audit_trail
    }

    pub fn by_name(&self, name: &str) -> Option<&dyn AnyOperation> {
        self.operations.get(name).map(Box::as_ref)
    }

    /// Answers an encoded query for this node; `None` if it is unknown.
    pub fn answer_query(&self, query: &str) -> Option<LocalBoxFuture<'static, EncodedAnswer>> {
        let (name, fields) = decode_query(query)?;
        self.queries.get(name.as_str())?(fields)
    }
}

/// An operation for a front that has only its name and JSON.
pub trait AnyOperation: Any + Send + Sync {
    fn form(&self) -> &Form;

    /// See [`Operation::WAITS_FOR_METADATA`].
    fn waits_for_metadata(&self) -> bool;

    /// See [`Operation::STOPS_WITH_TOOL`].
    fn stops_with_tool(&self) -> bool;

    /// Reads the request, and returns the future that performs it.
    ///
    /// # Errors
    ///
    /// Fails if the fields are not those of the request: see [`Form::read`].
    fn begin(
        &self,
        fields: Map<String, Value>,
        caller: Caller,
    ) -> Result<Performing<'_, Answer>, Failure>;
}

struct Handler<O: Operation> {
    service: O::Service,
    authority: Authority,
    audit_trail: AuditTrail,
    form: OnceLock<Form>,
    /// Calls [`Self::checked`]. Through this pointer, only the crate that adds the operation
    /// compiles its handler.
    perform: fn(&Self, O, Caller) -> Performing<'_, O::Reply>,
}

impl<O: Operation> Handler<O> {
    async fn checked(&self, operation: O, mut caller: Caller) -> Result<O::Reply, Failure> {
        let scope = operation.scope();
        let mut change = self
            .audit_trail
            .begin(O::NAME, &caller, scope, operation.effect());

        let authorizing = self.authority.authorize(&mut caller, O::ACCESS, scope);
        if let Err(refusal) = authorizing.await {
            if let Some(change) = change {
                change.refuse(&refusal);
            }
            return Err(refusal);
        }

        if let Some(change) = &mut change {
            change.start();
        }
        let mut result = on_behalf_of(caller.name(), operation.run(&self.service, &caller)).await;

        if let Some(change) = change {
            match &result {
                Ok(reply) => change.finish(reply.shortfall(), reply.messages_removed()),
                Err(failure) => change.fail(failure),
            }
        }
        if let Ok(reply) = &mut result {
            let catalog = self.authority.catalog();
            reply.retain_rows(&|scope| O::ACCESS.shows(scope, &caller, &catalog));
        }
        result
    }
}

impl<O: Operation> AnyOperation for Handler<O> {
    fn form(&self) -> &Form {
        self.form.get_or_init(Form::of::<O>)
    }

    fn waits_for_metadata(&self) -> bool {
        O::WAITS_FOR_METADATA
    }

    fn stops_with_tool(&self) -> bool {
        O::STOPS_WITH_TOOL
    }

    fn begin(
        &self,
        fields: Map<String, Value>,
        caller: Caller,
    ) -> Result<Performing<'_, Answer>, Failure> {
        let operation = self.form().read(fields)?;
        let performing = (self.perform)(self, operation, caller);
        Ok(Box::pin(async { Ok(performing.await?.into_answer()) }))
    }
}

//! How an operation becomes a route.
//!
//! A route takes the operation's fields from the path, and from the body of a `PUT` or a `POST`. A
//! client cannot replace a name of the path through the body or the query. Who may call the route,
//! and what it answers, follows from the operation's type.
//!
//! What exists only in HTTP, such as signing in, is an [`Endpoint`] instead of an operation.

use std::marker::PhantomData;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use hyper::Method;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use warren_api::listing::Rows;
use warren_api::{Access, Answer, Columns, FieldKind, Form, Operation, Reply, ReplyShape, json};
use warren_operations::statistics::sample_ranges;

use crate::request::Call;
use crate::response::{Handled, Response};
use crate::{Api, list};

pub(crate) type Handler =
    Arc<dyn Fn(Rc<Api>, Call) -> LocalBoxFuture<'static, Handled> + Send + Sync>;

/// A method and a path of the HTTP API.
pub(crate) struct Route {
    pub method: Method,
    /// The path below `/api`. `{name}` matches any segment, and fills the field of that name.
    pub path: &'static str,
    pub access: Access,
    /// The tags that a user also needs because of the names in the path.
    pub access_by_names: Option<fn(&Call) -> Access>,
    /// Whether the route changes something, so that the audit trail records a refusal.
    pub is_change: bool,
    pub signature: Signature,
    /// Whether the route accepts request bodies over 1 MiB.
    pub takes_large_bodies: bool,
    /// Whether a request needs a permit, because its cost grows with the number of objects or
    /// messages.
    pub is_heavy: bool,
    /// Whether the handler itself checks a bearer token, although `access` lets anybody in.
    pub checks_own_token: bool,
    pub options: Options,
    pub handler: Handler,
}

/// The name in a segment of a route's path, if that is a placeholder such as `{vhost}`.
pub(crate) fn placeholder_name(segment: &str) -> Option<&str> {
    segment.strip_prefix('{')?.strip_suffix('}')
}

/// What a route takes and what it responds with, for the OpenAPI description.
pub(crate) struct Signature {
    pub name: &'static str,
    /// Whether `name` is that of an [`Operation`], and not of an [`Endpoint`].
    pub is_operation: bool,
    pub form: fn() -> Form,
    pub reply: fn(&mut SchemaGenerator) -> ReplyShape,
    /// The parameters that the route's handler reads from the query itself.
    pub handler_query: Option<fn() -> Form>,
    /// Describes the JSON object that the route's handler reads from the body itself.
    pub handler_body: Option<&'static str>,
    /// The responses that do not follow from `reply`.
    pub declared_responses: Vec<DeclaredResponse>,
    /// The statuses that follow from `reply`, but that the route's handler never sends.
    pub omitted_statuses: Vec<u16>,
}

/// A response of a route's handler.
pub(crate) struct DeclaredResponse {
    pub status: u16,
    pub description: &'static str,
    pub body: Option<fn(&mut SchemaGenerator) -> Schema>,
    /// Whether it has the header `Location`.
    pub has_location: bool,
}

/// A request that the HTTP front answers itself. As for an [`Operation`], the implementing struct
/// is the request, and its doc comment is the route's description.
pub(crate) trait Endpoint: DeserializeOwned + JsonSchema + 'static {
    const NAME: &'static str;

    /// Who may call the endpoint.
    const ACCESS: Access;

    /// Its schema describes the body of the response 200.
    type Reply: JsonSchema + Into<Response>;

    async fn handle(self, api: Rc<Api>, call: Call) -> Result<Self::Reply, Response>;
}

/// Where a route's fields come from, and how its reply is shown.
#[derive(Clone, Copy, Default)]
pub(crate) struct Options {
    pub query: Taken,
    pub body: Taken,
    /// Whether the body may have a field that looks like the misspelling of an absent one.
    pub allows_misspellings: bool,
    /// Names in the path that are no fields of the operation.
    pub ignored: &'static [&'static str],
    pub path_check: PathCheck,
    pub rows: RowsShown,
    /// Whether the parameter `columns` selects the fields of a reply that is one document.
    pub selects_columns: bool,
    /// Whether invalid sample parameters are refused, although the reply has no samples.
    pub checks_samples: bool,
}

/// The fields that a client may set in the query, or in the body.
#[derive(Clone, Copy, Default)]
pub(crate) enum Taken {
    #[default]
    Nothing,
    /// All that the path does not set.
    Remaining,
    /// A name with `-` stands for the field with `_`.
    Named(&'static [&'static str]),
}

/// What happens if the path names a virtual host, a user or a queue that does not exist.
#[derive(Clone, Copy, Default)]
pub(crate) enum PathCheck {
    #[default]
    NotFound,
    Responds(fn() -> Response),
    /// The operation is performed all the same.
    Skipped,
}

/// How a reply that is a list is shown.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RowsShown {
    /// The query can filter, sort and paginate the rows, and select their columns.
    #[default]
    Paged,
    /// All rows, whatever the query says.
    All,
    /// The first row, or 404 if there is none.
    First,
}

/// A route table that is being built.
#[derive(Default)]
pub(crate) struct Routes(pub Vec<Route>);

impl Routes {
    pub(crate) fn get<O: Operation>(&mut self, path: &'static str) -> RouteOf<'_, O> {
        self.add(Method::GET, path, Taken::Nothing)
    }

    pub(crate) fn put<O: Operation>(&mut self, path: &'static str) -> RouteOf<'_, O> {
        self.add(Method::PUT, path, Taken::Remaining)
    }

    pub(crate) fn post<O: Operation>(&mut self, path: &'static str) -> RouteOf<'_, O> {
        self.add(Method::POST, path, Taken::Remaining)
    }

    /// The route refuses any parameter that [`RouteOf::query`] does not name: it may be a
    /// misspelled condition.
    pub(crate) fn delete<O: Operation>(&mut self, path: &'static str) -> RouteOf<'_, O> {
        self.add(Method::DELETE, path, Taken::Nothing)
    }

    /// Adds the route of an endpoint. Unless it is a `GET`, it takes its fields from the body.
    pub(crate) fn endpoint<E: Endpoint>(
        &mut self,
        method: Method,
        path: &'static str,
    ) -> RouteOf<'_, E> {
        let signature = Signature {
            is_operation: false,
            ..Signature::new(E::NAME, Form::of::<E>, |generator| {
                ReplyShape::Document(generator.subschema_for::<E::Reply>())
            })
        };
        let form = Form::of::<E>();
        let handler: Handler = Arc::new(move |api, call| {
            let request = api.read::<E>(&form, &call);
            Box::pin(async move { Ok(request?.handle(api, call).await?.into()) })
        });

        let mut route = Route::new(method, path, E::ACCESS, signature, handler);
        if route.method != Method::GET {
            route.options.body = Taken::Remaining;
        }
        self.push(route)
    }

    fn add<O: Operation>(
        &mut self,
        method: Method,
        path: &'static str,
        body: Taken,
    ) -> RouteOf<'_, O> {
        let signature = Signature::new(O::NAME, Form::of::<O>, O::Reply::shape);
        let mut route = Route::new(method, path, O::ACCESS, signature, default_handler(O::NAME));
        route.is_change = route.method != Method::GET;
        route.options.body = body;
        self.push(route)
    }

    fn push<O>(&mut self, route: Route) -> RouteOf<'_, O> {
        RouteOf {
            route: self.0.push_mut(route),
            operation: PhantomData,
        }
    }
}

impl Route {
    fn new(
        method: Method,
        path: &'static str,
        access: Access,
        signature: Signature,
        handler: Handler,
    ) -> Self {
        Self {
            method,
            path,
            access,
            access_by_names: None,
            is_change: false,
            signature,
            takes_large_bodies: false,
            is_heavy: false,
            checks_own_token: false,
            options: Options::default(),
            handler,
        }
    }
}

impl Signature {
    fn new(
        name: &'static str,
        form: fn() -> Form,
        reply: fn(&mut SchemaGenerator) -> ReplyShape,
    ) -> Self {
        Self {
            name,
            is_operation: true,
            form,
            reply,
            handler_query: None,
            handler_body: None,
            declared_responses: Vec::new(),
            omitted_statuses: Vec::new(),
        }
    }
}

/// A route of the operation `O`, to say where it differs from the defaults.
pub(crate) struct RouteOf<'a, O> {
    route: &'a mut Route,
    operation: PhantomData<O>,
}

/// These methods change only the OpenAPI description. They tell what a handler does beyond the
/// types of its request and its reply.
impl<O> RouteOf<'_, O> {
    /// The handler may respond with this status, and a `T` as the body.
    pub(crate) fn responds<T: JsonSchema>(self, status: u16, description: &'static str) -> Self {
        self.declare(DeclaredResponse {
            status,
            description,
            body: Some(SchemaGenerator::subschema_for::<T>),
            has_location: false,
        })
    }

    /// The handler may respond with this status, and no body.
    pub(crate) fn responds_empty(self, status: u16, description: &'static str) -> Self {
        self.declare(DeclaredResponse {
            status,
            description,
            body: None,
            has_location: false,
        })
    }

    /// The response that was declared last has the header `Location`.
    pub(crate) fn with_location(mut self) -> Self {
        let last = self.signature().declared_responses.last_mut();
        last.expect("a response is declared first").has_location = true;
        self
    }

    /// The handler never responds with this status, although the reply's type says so.
    pub(crate) fn never_responds(mut self, status: u16) -> Self {
        self.signature().omitted_statuses.push(status);
        self
    }

    /// The handler itself reads the fields of `Q` from the query.
    pub(crate) fn handler_reads_query<Q: JsonSchema>(mut self) -> Self {
        self.signature().handler_query = Some(Form::of::<Q>);
        self
    }

    /// The handler itself reads the body, which is a JSON object of any form.
    pub(crate) fn handler_reads_body(mut self, description: &'static str) -> Self {
        self.signature().handler_body = Some(description);
        self
    }

    /// See [`Route::checks_own_token`].
    pub(crate) fn checking_own_token(self) -> Self {
        self.route.checks_own_token = true;
        self
    }

    fn declare(mut self, response: DeclaredResponse) -> Self {
        self.signature().declared_responses.push(response);
        self
    }

    fn signature(&mut self) -> &mut Signature {
        &mut self.route.signature
    }
}

impl<O: Operation> RouteOf<'_, O> {
    /// See [`Route::is_heavy`].
    pub(crate) fn heavy(self) -> Self {
        self.route.is_heavy = true;
        self
    }

    /// The operation changes nothing, although its method is no `GET`.
    pub(crate) fn only_reads(self) -> Self {
        self.route.is_change = false;
        self
    }

    /// See [`Route::access_by_names`]. The operation must check the same itself, but it does so only
    /// after the body was read and found valid.
    pub(crate) fn access_by_names(self, access: fn(&Call) -> Access) -> Self {
        self.route.access_by_names = Some(access);
        self
    }

    /// See [`Options::checks_samples`].
    pub(crate) fn checking_samples(self) -> Self {
        self.route.options.checks_samples = true;
        self
    }

    /// See [`Route::takes_large_bodies`].
    pub(crate) fn large_body(self) -> Self {
        self.route.takes_large_bodies = true;
        self
    }

    /// Takes these fields from the query.
    pub(crate) fn query(self, names: &'static [&'static str]) -> Self {
        self.route.options.query = Taken::Named(names);
        self
    }

    /// Takes all fields that the path does not set from the query.
    pub(crate) fn rest_from_query(self) -> Self {
        self.route.options.query = Taken::Remaining;
        self
    }

    /// Takes only these fields from the body.
    pub(crate) fn body(self, names: &'static [&'static str]) -> Self {
        self.route.options.body = Taken::Named(names);
        self
    }

    /// Ignores all unknown fields of the body, even `autoDelete` in place of `auto_delete`. Clients
    /// send such fields with their declarations, and RabbitMQ ignores them.
    pub(crate) fn lenient_body(self) -> Self {
        self.route.options.allows_misspellings = true;
        self
    }

    /// Ignores the body.
    pub(crate) fn no_body(self) -> Self {
        self.route.options.body = Taken::Nothing;
        self
    }

    /// See [`Options::ignored`].
    pub(crate) fn ignoring(self, names: &'static [&'static str]) -> Self {
        self.route.options.ignored = names;
        self
    }

    pub(crate) fn path_check(self, check: PathCheck) -> Self {
        self.route.options.path_check = check;
        self
    }

    /// See [`RowsShown::All`].
    pub(crate) fn all_rows(self) -> Self {
        self.route.options.rows = RowsShown::All;
        self
    }

    /// See [`RowsShown::First`].
    pub(crate) fn first_row(self) -> Self {
        self.route.options.rows = RowsShown::First;
        self
    }

    /// See [`Options::selects_columns`].
    pub(crate) fn with_columns(self) -> Self {
        self.route.options.selects_columns = true;
        self
    }

    /// Sets what the path itself says about the request, such as a flag.
    pub(crate) fn adjust(self, adjust: fn(&mut O)) -> Self {
        self.handler(move |api, call, mut operation| {
            adjust(&mut operation);
            async move {
                let reply = api.perform(&call, operation).await?;
                respond(&call, reply.into_answer()).await
            }
        })
    }

    /// Handles the request with a function, for a response that the reply's type does not tell. The
    /// function calls [`Api::perform`]. Describe such responses with [`Self::responds`].
    pub(crate) fn handler<F>(
        self,
        handle: impl Fn(Rc<Api>, Call, O) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Handled> + 'static,
    {
        self.route.handler = Arc::new(move |api, call| {
            let form = api.operation(O::NAME).form();
            match api.read(form, &call) {
                Ok(operation) => Box::pin(handle(api, call, operation)),
                Err(response) => Box::pin(std::future::ready(Err(response))),
            }
        });
        self
    }
}

fn default_handler(name: &'static str) -> Handler {
    Arc::new(move |api, call| {
        Box::pin(async move {
            let operation = api.operation(name);
            let fields = api.fields_for(operation.form(), &call)?;
            let answer = operation.begin(fields, call.caller())?.await?;
            respond(&call, answer).await
        })
    })
}

impl Api {
    /// Performs an operation as the sender of the call.
    pub(crate) async fn perform<O: Operation>(
        &self,
        call: &Call,
        operation: O,
    ) -> Result<O::Reply, Response> {
        let handlers = self.broker.handlers();
        Ok(handlers.perform(operation, call.caller()).await?)
    }

    fn operation(&self, name: &str) -> &dyn warren_api::AnyOperation {
        let operation = self.broker.handlers().by_name(name);
        operation.expect("the server has checked at its start that each route has its operation")
    }

    fn read<O: DeserializeOwned>(&self, form: &Form, call: &Call) -> Result<O, Response> {
        Ok(form.read(self.fields_for(form, call)?)?)
    }

    /// Checks the call's path, and collects the operation's fields.
    fn fields_for(&self, form: &Form, call: &Call) -> Result<Map<String, Value>, Response> {
        match call.options.path_check {
            PathCheck::NotFound => self.check_path(call)?,
            PathCheck::Responds(respond) => self.check_path(call).map_err(|_| respond())?,
            PathCheck::Skipped => {}
        }

        if call.options.checks_samples {
            sample_ranges(|name| call.query(name))?;
        }

        let mut fields = body_fields(form, call)?;
        fields.extend(query_fields(form, call)?);
        for (key, name) in &call.names {
            if call.options.ignored.contains(key) {
                continue;
            }
            let name = if matches!(*key, "exchange" | "source") {
                call.exchange(key)
            } else {
                name
            };
            fields.insert((*key).to_owned(), name.into());
        }
        Ok(fields)
    }

    /// Fails with 404 if the path names a virtual host, a user or a queue that does not exist.
    pub(crate) fn check_path(&self, call: &Call) -> Result<(), Response> {
        let catalog = self.broker.catalog();
        for (key, name) in &call.names {
            let exists = match *key {
                "vhost" => catalog.vhost(name).is_some(),
                "user" => catalog.user(name).is_some(),
                "queue" => catalog.queue(call.name("vhost"), name).is_some(),
                _ => true,
            };
            if !exists {
                return Err(Response::not_found());
            }
        }
        Ok(())
    }
}

/// A field that a client may set in the query or in the body.
pub(crate) struct Parameter<'a> {
    /// The name that the client writes.
    pub key: &'a str,
    pub field: &'a warren_api::Field,
}

impl<'a> Parameter<'a> {
    /// The parameter that has the field's own name.
    pub(crate) fn of(field: &'a warren_api::Field) -> Self {
        Self {
            key: &field.name,
            field,
        }
    }
}

impl Taken {
    /// The fields of `form` that this selects. `is_in_path` tells those that the path sets.
    ///
    /// # Panics
    ///
    /// If a named field does not exist, which the tests of the route table rule out.
    pub(crate) fn parameters<'a>(
        self,
        form: &'a Form,
        is_in_path: impl Fn(&str) -> bool,
    ) -> Vec<Parameter<'a>> {
        let named = |key: &&'static str| {
            let field = form
                .field(key)
                .or_else(|| form.field(&key.replace('-', "_")));
            let field = field.unwrap_or_else(|| panic!("the operation has no field {key}"));
            Parameter { key, field }
        };
        match self {
            Self::Nothing => Vec::new(),
            Self::Named(keys) => keys.iter().map(named).collect(),
            Self::Remaining => {
                let remaining = form.fields.iter().filter(|field| !is_in_path(&field.name));
                remaining.map(Parameter::of).collect()
            }
        }
    }
}

fn query_fields(form: &Form, call: &Call) -> Result<Map<String, Value>, Response> {
    let mut fields = Map::new();
    for Parameter { key, field } in call
        .options
        .query
        .parameters(form, |key| call.has_name(key))
    {
        let Some(text) = call.query(key) else {
            continue;
        };
        let value = match field.kind {
            FieldKind::Flag => call.is_set(key).into(),
            // A form sends an empty text for an input that is left blank.
            FieldKind::Integer if text.is_empty() => continue,
            FieldKind::Integer => {
                let invalid =
                    |_| Response::bad_request(format!("{key} must be a number, not {text}"));
                text.parse::<u64>().map_err(invalid)?.into()
            }
            _ => text.into(),
        };
        fields.insert(field.name.clone(), value);
    }
    Ok(fields)
}

fn body_fields(form: &Form, call: &Call) -> Result<Map<String, Value>, Response> {
    let parameters = call.options.body.parameters(form, |key| call.has_name(key));
    let mut fields = Map::new();
    if parameters.is_empty() {
        return Ok(fields);
    }

    let mut given = call.fields()?;
    let mut absent = Vec::new();
    for Parameter { key, field } in &parameters {
        match given.remove(*key) {
            Some(value) => {
                fields.insert(field.name.clone(), value);
            }
            None => absent.push(*key),
        }
    }

    for other in given.keys() {
        if form.denies_unknown_fields {
            let known: Vec<&str> = parameters.iter().map(|parameter| parameter.key).collect();
            let known = known.join(", ");
            let text = format!("unknown field '{other}'; the fields are: {known}");
            return Err(Response::bad_request(text));
        }
        // Tools send fields that mean nothing here. But a policy whose `apply-to` is misspelled
        // would apply to everything.
        if !call.options.allows_misspellings
            && let Some(key) = absent.iter().find(|key| letters(key).eq(letters(other)))
        {
            let text = format!("unknown field '{other}'; its name is '{key}'");
            return Err(Response::bad_request(text));
        }
    }
    Ok(fields)
}

/// A field's name without case and separators.
fn letters(key: &str) -> impl Iterator<Item = u8> {
    key.bytes()
        .filter(u8::is_ascii_alphanumeric)
        .map(|letter| letter.to_ascii_lowercase())
}

/// The response for an operation's reply.
pub(crate) async fn respond(call: &Call, answer: Answer) -> Handled {
    match answer {
        Answer::Done => Ok(Response::done()),
        Answer::Created => Ok(Response::put(true)),
        Answer::Absent => Err(Response::not_found()),
        Answer::Document(document) => Ok(document_response(call, document)),
        Answer::Rows(rows) => rows_response(call, &rows).await,
    }
}

async fn rows_response(call: &Call, rows: &Rows) -> Handled {
    match call.options.rows {
        RowsShown::Paged => list::paged(call, rows).await,
        RowsShown::All => Ok(list::all(call, rows).await),
        RowsShown::First if rows.is_empty() => Err(Response::not_found()),
        RowsShown::First => Ok(document_response(call, rows.json(0, &Columns::ALL))),
    }
}

fn document_response(call: &Call, document: String) -> Response {
    let columns = call.columns();
    if !call.options.selects_columns || columns.is_all() {
        return Response::text(document);
    }
    Response::json(&columns.select(json::read(&document).unwrap_or_default()))
}

//! The operations that export and import definitions. The command line and the HTTP API have the
//! same document, but carry it in different ways.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use warren_api::{
    Access, Caller, Details, Document, Effect, Failure, Handlers, Operation, Row, Scope, json,
    origin_of,
};

use super::document::confine_to_vhost;
use super::export::{self, ClusterDefinitions, VhostDefinitions};
use super::{Purpose, import};
use crate::Broker;
use crate::topology::no_vhost;

/// The most bytes of an exported document that one row on the cluster port holds.
const CHUNK_LEN_MAX: usize = 256 << 10;

pub(super) fn register(handlers: &mut Handlers, broker: &Broker) {
    handlers.add::<ExportDefinitions>(broker);
    handlers.add::<DownloadDefinitions>(broker);
    handlers.add::<DownloadVhostDefinitions>(broker);
    handlers.add::<ImportDefinitions>(broker);
    handlers.add::<UploadDefinitions>(broker);
}

/// Exports definitions as text, in chunks.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ExportDefinitions {
    /// Only those of this virtual host.
    pub vhost: Option<String>,
}

/// A part of an exported document's text. The document is all chunks in their order.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct DefinitionsChunk(pub String);

impl Row for DefinitionsChunk {
    fn name(&self) -> &str {
        ""
    }

    fn scope(&self) -> Scope<'_> {
        Scope::VisibleVhosts
    }
}

impl Operation for ExportDefinitions {
    const NAME: &str = "export_definitions";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = Vec<DefinitionsChunk>;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<Self::Reply, Failure> {
        let catalog = broker.catalog();
        let text = match &self.vhost {
            Some(name) => {
                json::write(&export::vhost(&catalog, name).ok_or_else(|| no_vhost(name))?)
            }
            None => json::write(&export::cluster(&catalog, &broker.info.cluster)),
        };

        let mut chunks = Vec::new();
        let mut rest = text.as_str();
        while !rest.is_empty() {
            let (chunk, after) = rest.split_at(rest.floor_char_boundary(CHUNK_LEN_MAX));
            chunks.push(DefinitionsChunk(chunk.to_owned()));
            rest = after;
        }
        Ok(chunks)
    }
}

/// Exports all definitions of the cluster: users, virtual hosts, permissions, parameters, policies,
/// queues, exchanges and bindings.
#[derive(Deserialize, JsonSchema)]
pub struct DownloadDefinitions {}

impl Operation for DownloadDefinitions {
    const NAME: &str = "download_definitions";
    const ACCESS: Access = Access::Administrator;
    type Reply = ClusterDefinitions;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Cluster
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<ClusterDefinitions, Failure> {
        Ok(export::cluster(&broker.catalog(), &broker.info.cluster))
    }
}

/// Exports the definitions of one virtual host.
#[derive(Deserialize, JsonSchema)]
pub struct DownloadVhostDefinitions {
    pub vhost: String,
}

impl Operation for DownloadVhostDefinitions {
    const NAME: &str = "download_vhost_definitions";
    const ACCESS: Access = Access::Administrator;
    type Reply = VhostDefinitions;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::Vhost(&self.vhost)
    }

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    async fn run(self, broker: &Broker, _: &Caller) -> Result<VhostDefinitions, Failure> {
        export::vhost(&broker.catalog(), &self.vhost).ok_or_else(|| no_vhost(&self.vhost))
    }
}

/// Imports definitions: all of them, or none if one is invalid.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ImportDefinitions {
    /// The virtual host for entries that name none.
    pub vhost: Option<String>,
    /// The text of the JSON document.
    #[serde(default)]
    pub text: String,
}

/// The result of an import of definitions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ImportSummary {
    /// The number of changes submitted.
    pub changed: u64,
    /// Notes about entries that were skipped or have no effect.
    pub notes: Vec<String>,
}

impl Document for ImportSummary {}

impl Operation for ImportDefinitions {
    const NAME: &str = "import_definitions";
    const ACCESS: Access = Access::ClusterSecret;
    type Reply = ImportSummary;
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(Details::new().with("bytes", self.text.len()))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<ImportSummary, Failure> {
        import_for_operator(broker, caller, self.vhost.as_deref(), &self.text).await
    }
}

/// Imports definitions: all of them, or none if one is invalid. The body is the document, or a
/// multipart form whose part `file` is the document.
#[derive(Deserialize, JsonSchema)]
pub struct UploadDefinitions {
    /// Imports into this virtual host, whichever the entries name, and ignores the sections about
    /// the whole cluster.
    pub vhost: Option<String>,
    /// The text of the JSON document.
    #[serde(skip)]
    pub text: String,
}

impl Operation for UploadDefinitions {
    const NAME: &str = "upload_definitions";
    const ACCESS: Access = Access::Administrator;
    type Reply = ();
    type Service = Broker;

    fn scope(&self) -> Scope<'_> {
        Scope::one_or_visible(self.vhost.as_deref())
    }

    fn effect(&self) -> Effect {
        Effect::ChangesAccess(Details::new().with("bytes", self.text.len()))
    }

    async fn run(self, broker: &Broker, caller: &Caller) -> Result<(), Failure> {
        let text = if self.vhost.is_some() {
            confine_to_vhost(&self.text)
        } else {
            self.text
        };
        import_for_operator(broker, caller, self.vhost.as_deref(), &text).await?;
        Ok(())
    }
}

async fn import_for_operator(
    broker: &Broker,
    caller: &Caller,
    vhost: Option<&str>,
    text: &str,
) -> Result<ImportSummary, Failure> {
    // rabbitmqctl refuses empty input too. Only at boot does an empty file count as an empty
    // document.
    if text.is_empty() {
        return Err(Failure::invalid("the definitions are empty"));
    }

    let origin = origin_of(caller);
    let summary = import(broker, vhost, text, None, Purpose::Import, &origin).await?;
    broker.caches.invalidate();

    // The HTTP API's response has no body that could carry the notes.
    for note in &summary.notes {
        tracing::warn!("definitions import: {note}");
    }
    Ok(summary)
}

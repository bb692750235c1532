//! Sends operator queries to every node, because each node knows only its own clients.
//!
//! This module transports queries and replies, and bounds their size and duration. The crates that interpret them register their
//! handlers with [`answer_queries`](NodeQueries::answer_queries).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use magpie_control::{ControlGroup, ControlPlane, Members};
use magpie_partitions::{Partitions, Timeout};
use magpie_rpc::CallError;
use magpie_state::control::MemberState;
use magpie_state::{NodeId, NodeIncarnation};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tonic::{Code, Status};

use crate::proto;

/// The timeout for a node that has not answered recent pings. It is still queried, because it may just have recovered.
const SILENT_WITHIN: Duration = Duration::from_millis(500);
/// The timeout for a withdrawn node in a query to all, and for confirming that it is withdrawn.
const WITHDRAWN_WITHIN: Duration = Duration::from_secs(1);
/// The largest query. It must hold all the ACL rules that one API request may contain.
const QUESTION_BYTES_MAX: usize = 3 << 20;
/// The largest reply.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// One member's reply to a query.
#[derive(Debug, Clone)]
pub struct NodeReply {
    /// The member that was queried.
    pub node: NodeId,
    /// The member's name.
    pub name: String,
    /// The encoded reply, or why there is none.
    pub answer: Result<Bytes, QueryError>,
}

/// Maximum number of queries that a node handles concurrently; further ones wait.
const ANSWERING_MAX: usize = 4;

/// Answers a query on this node, given its kind and body.
pub type QueryHandler =
    Arc<dyn Fn(String, Bytes) -> BoxFuture<'static, Result<Bytes, QueryError>> + Send + Sync>;

/// Why a member did not answer. The message completes a sentence that begins with the member's name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// The member's release does not support the query.
    #[error("is of an older version, which does not answer this; upgrade it")]
    Unknown,
    /// The query failed, for the given reason.
    #[error("could not run the query: {0}")]
    Failed(String),
    /// The member timed out or is unreachable.
    #[error("does not answer")]
    Silent,
}

/// Carries operator queries to the nodes. Cheap to clone.
#[derive(Clone)]
pub struct NodeQueries {
    partitions: Partitions,
    control: ControlGroup,
    members: Members,
    /// By the prefix of the kinds that they answer.
    handlers: Arc<Mutex<BTreeMap<&'static str, QueryHandler>>>,
    seats: Arc<Semaphore>,
}

impl NodeQueries {
    /// The usual timeout of a query.
    pub const ANSWER_WITHIN: Duration = Duration::from_secs(3);

    /// Creates the handle; it starts no task.
    pub(crate) fn new(partitions: &Partitions, plane: &ControlPlane) -> Self {
        Self {
            partitions: partitions.clone(),
            control: plane.control.clone(),
            members: plane.members.clone(),
            handlers: Arc::default(),
            seats: Arc::new(Semaphore::new(ANSWERING_MAX)),
        }
    }

    /// Registers the handler for the queries whose kind has this prefix and no longer one, including those from this node.
    pub fn answer_queries(&self, prefix: &'static str, handler: QueryHandler) {
        self.handlers.lock().insert(prefix, handler);
    }

    /// Queries every member that is up, concurrently, and returns this node's reply first. An unresponsive member delays the result by at
    /// most one timeout. Members that are down have no clients, and are skipped.
    pub fn ask_all<'a>(&'a self, kind: &'a str, question: Bytes) -> BoxFuture<'a, Vec<NodeReply>> {
        Box::pin(self.ask_each(kind, question, Vec::new()))
    }

    /// As [`ask_all`](Self::ask_all), for a query about clients. It skips other members that are
    /// withdrawn, because they close all their clients before they serve again.
    pub fn ask_serving<'a>(
        &'a self,
        kind: &'a str,
        question: Bytes,
    ) -> BoxFuture<'a, Vec<NodeReply>> {
        Box::pin(async move {
            let mut skipped = self.withdrawn_others();
            if !skipped.is_empty() {
                // A node may have returned without this replica knowing yet.
                let within = self.partitions.config.for_call(WITHDRAWN_WITHIN);
                skipped = match tokio::time::timeout(within, self.control.catch_up()).await {
                    Ok(Ok(())) => self.withdrawn_others(),
                    Ok(Err(_)) | Err(_) => Vec::new(),
                };
            }
            self.ask_each(kind, question, skipped).await
        })
    }

    async fn ask_each(&self, kind: &str, question: Bytes, skipped: Vec<NodeId>) -> Vec<NodeReply> {
        let mut members = self.control.state(|state| {
            let up = state.members().values();
            let up = up.filter(|member| member.state == MemberState::Up);
            up.map(|member| (member.id, member.name.clone()))
                .collect::<Vec<_>>()
        });
        members.retain(|(node, _)| !skipped.contains(node));
        members.sort_by_key(|(node, _)| (*node != self.partitions.local.node, *node));
        let withdrawn = self.withdrawn_others();
        let asked = members.into_iter().map(|(node, name)| {
            let within = if withdrawn.contains(&node) {
                WITHDRAWN_WITHIN
            } else {
                Self::ANSWER_WITHIN
            };
            let within = self.partitions.config.for_call(within);
            let answer = tokio::time::timeout(within, self.ask(node, kind, question.clone()));
            async move {
                let answer = answer.await.unwrap_or(Err(QueryError::Silent));
                NodeReply { node, name, answer }
            }
        });
        futures::future::join_all(asked).await
    }

    fn withdrawn_others(&self) -> Vec<NodeId> {
        let this = self.partitions.local.node;
        self.control.state(|state| {
            let all = state.members().keys().copied();
            all.filter(|node| *node != this && state.service(*node).is_withdrawn)
                .collect()
        })
    }

    /// Queries one member, which may be this node.
    ///
    /// # Errors
    /// [`QueryError`].
    pub fn ask<'a>(
        &'a self,
        node: NodeId,
        kind: &'a str,
        question: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, QueryError>> {
        self.ask_within(node, kind, question, Self::ANSWER_WITHIN)
    }

    /// As [`ask`](Self::ask), with this timeout for a member that answers pings.
    ///
    /// # Errors
    /// [`QueryError`].
    pub fn ask_within<'a>(
        &'a self,
        node: NodeId,
        kind: &'a str,
        question: Bytes,
        within: Duration,
    ) -> BoxFuture<'a, Result<Bytes, QueryError>> {
        Box::pin(async move {
            if question.len() > QUESTION_BYTES_MAX {
                let why = format!("the query exceeds {QUESTION_BYTES_MAX} bytes");
                return Err(QueryError::Failed(why));
            }
            let within = if node == self.partitions.local.node || self.is_heard(node) {
                self.partitions.config.for_call(within)
            } else {
                SILENT_WITHIN
            };
            let request = proto::AskRequest {
                kind: kind.to_owned(),
                question,
            };
            let reply = self
                .partitions
                .calls
                .node(node, request, Timeout::Exact(within));
            Ok(reply.await?.answer)
        })
    }

    /// Whether a member answered a recent ping.
    fn is_heard(&self, node: NodeId) -> bool {
        let control = &self.control;
        let incarnation = control.state(|state| {
            let member = state.members().get(&node);
            member.map(|member| member.incarnation)
        });
        incarnation.is_some_and(|incarnation| {
            self.members
                .is_reachable(NodeIncarnation { node, incarnation })
        })
    }

    /// Runs a query on this node, with bounded concurrency.
    pub(crate) async fn serve(
        &self,
        request: proto::AskRequest,
    ) -> Result<proto::AskReply, Status> {
        let proto::AskRequest { kind, question } = request;
        let starts = || QueryError::Failed(String::from("the node is starting"));
        let answerer = {
            let handlers = self.handlers.lock();
            let found = handlers
                .iter()
                .rfind(|(prefix, _)| kind.starts_with(**prefix));
            Arc::clone(found.ok_or_else(starts)?.1)
        };
        let _seat = self.seats.acquire().await.map_err(|_| starts())?;
        let answer = answerer(kind, question).await?;
        if answer.len() > ANSWER_BYTES_MAX {
            let why = format!("the reply exceeds {ANSWER_BYTES_MAX} bytes; request fewer items");
            return Err(QueryError::Failed(why).into());
        }
        Ok(proto::AskReply { answer })
    }
}

impl From<CallError> for QueryError {
    fn from(error: CallError) -> Self {
        match error.code() {
            Some(Code::Unimplemented) => Self::Unknown,
            Some(Code::Aborted) => Self::Failed(error.to_string()),
            _ => Self::Silent,
        }
    }
}

impl From<QueryError> for Status {
    fn from(unanswered: QueryError) -> Self {
        match unanswered {
            QueryError::Unknown => Self::unimplemented("this node does not support the query"),
            QueryError::Failed(why) => Self::aborted(why),
            QueryError::Silent => Self::unavailable("the query timed out"),
        }
    }
}

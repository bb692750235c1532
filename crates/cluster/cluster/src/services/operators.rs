//! The `Operators` service, which answers operator queries that other nodes forward. It does not interpret them.

use magpie_partitions::proto;
use tonic::{Request, Response, Status};

use crate::operator::fan_out::{NodeQueries, QUESTION_BYTES_MAX};

struct Operators(NodeQueries);

/// Creates the gRPC server for operator queries.
pub(crate) fn serve_operators(
    queries: NodeQueries,
) -> proto::operators_server::OperatorsServer<impl proto::operators_server::Operators> {
    proto::operators_server::OperatorsServer::new(Operators(queries))
        .max_decoding_message_size(2 * QUESTION_BYTES_MAX)
}

#[tonic::async_trait]
impl proto::operators_server::Operators for Operators {
    async fn ask(
        &self,
        request: Request<proto::AskRequest>,
    ) -> Result<Response<proto::AskReply>, Status> {
        let proto::AskRequest { kind, question } = request.into_inner();
        let answer = self.0.answer(kind, question).await?;
        Ok(Response::new(proto::AskReply { answer }))
    }
}

//! The `Sessions` service: takeovers, session listings, and the barriers that order wills. It only dispatches each call to its module.

use magpie_delivery::sessions::takeover::Takeover;
use magpie_partitions::proto;
use tonic::{Request, Response, Status};

use crate::api::Cluster;
use crate::operator::inspect;

/// Serves session requests. Takeover calls fail until the cluster is formed.
pub(crate) struct SessionService {
    pub(crate) cluster: Cluster,
}

impl SessionService {
    fn takeover(&self) -> Result<&Takeover, Status> {
        let is_formed = self.cluster.partitions.is_formed();
        let takeover = is_formed.then(|| &self.cluster.sessions.takeover);
        takeover.ok_or_else(|| Status::unavailable("the node is starting"))
    }
}

#[tonic::async_trait]
impl proto::sessions_server::Sessions for SessionService {
    async fn supersede(
        &self,
        request: Request<proto::SupersedeRequest>,
    ) -> Result<Response<proto::SupersedeReply>, Status> {
        let reply = self.takeover()?.supersede(request.into_inner()).await?;
        Ok(Response::new(reply))
    }

    async fn load(
        &self,
        request: Request<proto::LoadRequest>,
    ) -> Result<Response<proto::LoadReply>, Status> {
        let reply = self.takeover()?.serve_load(request.into_inner()).await?;
        Ok(Response::new(reply))
    }

    async fn list(
        &self,
        request: Request<proto::ListRequest>,
    ) -> Result<Response<proto::ListReply>, Status> {
        let reply = inspect::serve_list(&self.cluster.partitions, request.into_inner()).await?;
        Ok(Response::new(reply))
    }

    async fn owned(
        &self,
        request: Request<proto::OwnedRequest>,
    ) -> Result<Response<proto::OwnedReply>, Status> {
        let reply = self.takeover()?.serve_owned(request.get_ref());
        Ok(Response::new(reply))
    }

    async fn sent(
        &self,
        request: Request<proto::SentRequest>,
    ) -> Result<Response<proto::SentReply>, Status> {
        let reply = self.takeover()?.serve_sent(request.get_ref()).await?;
        Ok(Response::new(reply))
    }

    async fn left(
        &self,
        request: Request<proto::LeftRequest>,
    ) -> Result<Response<proto::LeftReply>, Status> {
        let reply = self.takeover()?.serve_left(request.into_inner()).await?;
        Ok(Response::new(reply))
    }

    async fn notify_chats(
        &self,
        request: Request<proto::ChatNotices>,
    ) -> Result<Response<proto::ChatNoticesReply>, Status> {
        // A node that is starting has no connections.
        if self.cluster.partitions.is_formed() {
            self.cluster
                .memberships
                .notices
                .receive(request.get_ref())
                .await;
        }
        Ok(Response::new(proto::ChatNoticesReply {}))
    }

    async fn presence(
        &self,
        request: Request<proto::PresenceRequest>,
    ) -> Result<Response<proto::PresenceReply>, Status> {
        self.takeover()?;
        let reply = self
            .cluster
            .memberships
            .notices
            .serve_presence(request.into_inner())
            .await?;
        Ok(Response::new(reply))
    }

    async fn memberships_in_effect(
        &self,
        request: Request<proto::InEffectRequest>,
    ) -> Result<Response<proto::InEffectReply>, Status> {
        self.cluster
            .memberships
            .serve_in_effect(request.into_inner())
            .await?;
        Ok(Response::new(proto::InEffectReply {}))
    }

    async fn update_memberships(
        &self,
        request: Request<proto::UpdateMembershipsRequest>,
    ) -> Result<Response<proto::UpdateMembershipsReply>, Status> {
        // A node that is starting has no connections.
        if self.cluster.partitions.is_formed() {
            self.cluster
                .memberships
                .serve_update(request.into_inner())
                .await?;
        }
        Ok(Response::new(proto::UpdateMembershipsReply {}))
    }

    async fn hide(
        &self,
        request: Request<proto::HideRequest>,
    ) -> Result<Response<proto::HideReply>, Status> {
        self.cluster
            .erasures
            .serve_hide(request.into_inner())
            .await?;
        Ok(Response::new(proto::HideReply {}))
    }

    async fn settle_qos0(
        &self,
        request: Request<proto::SettleQos0Request>,
    ) -> Result<Response<proto::SettleQos0Reply>, Status> {
        let settling = self.cluster.qos0.serve_settle(request.into_inner());
        settling.await.map(Response::new)
    }

    async fn passed(
        &self,
        request: Request<proto::PassedRequest>,
    ) -> Result<Response<proto::PassedReply>, Status> {
        let reply = self
            .cluster
            .subscriptions
            .serve_passed(request.get_ref())
            .await?;
        Ok(Response::new(reply))
    }
}

//! The handlers of this crate's calls.

use std::sync::Arc;

use magpie_rpc::Handlers;

use crate::ControlGroup;
use crate::formation_service::FormationService;
use crate::membership_service::MembershipService;

pub(crate) fn add_handlers(
    handlers: &mut Handlers,
    for_strangers: FormationService,
    for_members: MembershipService,
) {
    let formation = &Arc::new(for_strangers);
    handlers.add_with_peer(formation, FormationService::hello);
    handlers.add(formation, FormationService::found);
    handlers.add_with_peer(formation, FormationService::join);
    handlers.add_with_peer(formation, FormationService::announce);
    handlers.add_with_peer(formation, FormationService::judge);

    let control = &Arc::new(for_members.control.clone());
    handlers.add(control, ControlGroup::serve_applied);
    handlers.add(control, ControlGroup::serve_proposal);

    let membership = &Arc::new(for_members);
    handlers.add_with_peer(membership, MembershipService::ping);
    handlers.add_stream(membership, MembershipService::stream_ping);
    handlers.add_stream(membership, MembershipService::stream_probe);
    handlers.add_stream(membership, MembershipService::stream_control_index);
    handlers.add_stream(membership, MembershipService::relay);
}

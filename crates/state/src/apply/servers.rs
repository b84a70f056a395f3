//! Commands that change the cluster's members.

use restante_proto::request::operation::MembershipChange;
use restante_proto::{ErrorCode, RequestId, limits};

use crate::catalog::Catalog;
use crate::entry::context::CommandContext;
use crate::entry::effect::Response;
use crate::entry::validate::checked_server;

pub(super) fn join(
    catalog: &mut Catalog,
    context: CommandContext<'_>,
    server: &str,
    address: &str,
    disk: RequestId,
) -> Result<Response, ErrorCode> {
    let server = checked_server(server)?;
    check_address(address)?;
    // A delayed join from a retired disk must not displace its replacement.
    if catalog.servers.retired.contains(&context.origin.replica_id) {
        return Err(ErrorCode::NoLeader);
    }
    // A member that announces its own address keeps its replica id. That includes initial members, whose disk ids
    // are not on record.
    let new = if catalog.servers.is_current_replica(&server, context.origin.replica_id) {
        context.origin.replica_id
    } else {
        context.id.0
    };
    catalog.servers.join(&server, address, disk, new).map(|replica_id| Response::Joined { replica_id })
}

pub(super) fn change_membership(catalog: &mut Catalog, change: MembershipChange) -> Result<(), ErrorCode> {
    match change {
        MembershipChange::AddServer { server, address } => {
            let server = checked_server(&server)?;
            check_address(&address)?;
            catalog.servers.add(server, &address)
        }
        MembershipChange::RemoveServer { server, .. } => catalog.servers.remove(&server),
        MembershipChange::SetDrained { server, drained } => catalog.servers.set_drained(&server, drained),
        MembershipChange::SetVoters(count) => {
            catalog.servers.set_max_voters(count);
            Ok(())
        }
    }
}

fn check_address(text: &str) -> Result<(), ErrorCode> {
    if text.is_empty() || text.len() > limits::ADDRESS_BYTES_MAX {
        return Err(ErrorCode::Malformed(format!("an address must have 1 to {} bytes", limits::ADDRESS_BYTES_MAX)));
    }
    Ok(())
}

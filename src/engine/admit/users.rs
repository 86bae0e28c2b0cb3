//! Admits a connection's input while its node may have missed a change of the cluster's users
//! (`state/cluster/users.rs`).
//!
//! This is decided for all its input at once, before any is parsed. So it covers every protocol, and every kind of login.

use crate::engine::client::{Client, Ending, Login};
use crate::engine::context::RequestContext;
use crate::engine::error::{self, CmdError};
use crate::engine::table::command::{Command, Group, flag};
use crate::engine::table::facts::Fact;
use crate::state::State;
use crate::state::acl::User;
use crate::state::cluster::users::Users;
use std::sync::Arc;

const UNKNOWN_USERS: CmdError = CmdError::new(
    "CLUSTERDOWN this node has no lease, and may not know the current users; see CLUSTER STATUS",
);

/// Whether the connection's input may run now. If not, it has to wait for the users, or has been closed.
#[inline]
pub(crate) fn admit(context: &mut RequestContext) -> bool {
    match context.client.login {
        Login::Confirmed if context.state.has_current_users_at(context.clock.now_ns()) => true,
        Login::Exempt => true,
        _ => decide(context.state, context.client),
    }
}

#[cold]
fn decide(state: &State, client: &mut Client) -> bool {
    let users = state.users();
    if !state.check_session(&client.shared) {
        client.ending = Ending::Now;
        return false;
    }
    // Proxy mode needs no lease.
    if users == Users::Awaited && (client.needs_login() || !state.upstreams.is_proxied(client.db)) {
        return false;
    }
    client.login = if users == Users::Current { Login::Confirmed } else { Login::Provisional };
    if !client.needs_login() {
        assume(state, client, &client.user);
    }
    true
}

/// Refuses admin commands from outside at a gateway that does not know yet whether its cluster has passwords. Reports
/// such as CLUSTER STATUS are allowed, so that an operator can see why it waits.
#[cold]
pub(super) fn admit_at_new_gateway(context: &RequestContext, command: &Command) -> Result<(), CmdError> {
    let is_report = command.group == Group::Cluster && command.is(Fact::RunsOnEach);
    let is_stranger = context.client.login != Login::Exempt && context.state.lacks_all_users();
    if is_stranger && command.flags.has(flag::ADMIN) && !is_report { Err(error::LEARNING) } else { Ok(()) }
}

/// Notes that `client` is about to act as `user`, if it is provisional.
pub(crate) fn assume(state: &State, client: &Client, user: &Arc<User>) {
    if client.login == Login::Provisional {
        state.assume(&client.shared, user);
    }
}

/// Logs `client` in as `user` if `is_admitted` says so, and returns that.
pub(crate) fn log_in(
    state: &State,
    client: &mut Client,
    user: Arc<User>,
    is_admitted: impl Fn(&User) -> bool,
) -> bool {
    if !is_admitted(&user) {
        return false;
    }
    assume(state, client, &user);
    // Check again. If new rules have arrived since the first check, `assume` has noted those and not the ones that
    // admitted the client, so the session would not be closed later.
    if client.login == Login::Provisional && !is_admitted(&user) {
        return false;
    }
    client.log_in(user);
    true
}

/// Marks a new connection from outside as confirmed or provisional.
pub(crate) fn begin(state: &State, client: &mut Client) {
    client.login = if state.users() == Users::Current { Login::Confirmed } else { Login::Provisional };
}

/// Must be called before `client` changes a user. A provisional session may not: it may turn out to have used an old
/// password, and closing it would not undo the change.
pub(crate) fn may_change(client: &Client) -> Result<(), CmdError> {
    if client.login == Login::Provisional { Err(UNKNOWN_USERS) } else { Ok(()) }
}

/// [`may_change`] for other changes that reach the rest of the cluster. These are also allowed if the node's users are
/// recent, as when it is loading or stopping.
pub(crate) fn may_change_cluster(state: &State, client: &Client) -> Result<(), CmdError> {
    if client.login == Login::Provisional && state.users() != Users::Recent {
        Err(UNKNOWN_USERS)
    } else {
        Ok(())
    }
}

/// Whether `client` may read secrets. A provisional session may turn out to have used an old password, and would keep
/// what it has read. So it needs recent users, and a user with a password.
pub(crate) fn may_read_secrets(state: &State, client: &Client) -> bool {
    client.login != Login::Provisional || state.users() == Users::Recent && !client.user.is_open()
}

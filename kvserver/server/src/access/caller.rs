//! The verified identity of a request, and its current rights.

use super::denial::Denial;
use super::grants::{Allowed, Grants};
use super::table::Role;
use crate::audit::Action;
use crate::context::NodeContext;
use crate::peer::{Certified, Peer};
use crate::users::{Account, Accounts, State, Users};
use axum::http::{Extensions, HeaderMap, HeaderValue, header};
use flotilla_client::auth::{Grant, ROOT};
use flotilla_client::{INTERNAL_METADATA, USER_METADATA};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

/// What a node names in the place of a user when its caller had no identity. No user has this name.
const NOBODY: &str = "-";
/// In the metadata of a relayed call: the relay has not counted its requests.
const UNCOUNTED_METADATA: &str = "flotilla-uncounted";

/// Who has sent a request. The router puts it into the request's extensions. Only a server without
/// TLS has callers without an `Identity`, and they have all rights. Cheap to clone.
#[derive(Clone)]
pub struct Caller(Option<Arc<Identity>>);

struct Identity {
    /// Its users decide the rights.
    node: Arc<NodeContext>,
    credential: Credential,
    /// The user that the credential named when the call began.
    user: Option<Arc<str>>,
    address: SocketAddr,
    /// The connection is that of a node, which has counted the call against the user's quotas.
    is_counted: bool,
    /// The call is from a client inside a server, and not from a person with a node's certificate.
    is_internal: bool,
    /// The role that the method needs.
    role: Role,
    /// For the audit log.
    method: String,
    target: OnceLock<String>,
    cached: Mutex<Cached>,
}

enum Credential {
    None,
    Node,
    /// From a certificate, or from a node that acts for this user.
    User(Arc<str>),
    Token(Box<[u8]>),
}

/// The rights of a caller at one generation of the users.
struct Cached {
    generation: u64,
    rights: Rights,
    /// Whether an earlier generation has given the caller a right that a later one has not.
    has_shrunk: bool,
}

#[derive(Clone)]
enum Rights {
    /// Roles are off, or the caller is a node or root.
    All,
    /// Roles are on, or in the mode `report`.
    Of { account: Result<Arc<Account>, Denial>, enforced: bool },
}

impl Caller {
    /// The caller of the request to `node` with these extensions. If the node has TLS, and the request
    /// has not passed its door, that is an anonymous caller.
    #[inline]
    #[must_use]
    pub fn of(node: &Arc<NodeContext>, extensions: &Extensions) -> Caller {
        match extensions.get::<Caller>() {
            Some(caller) => caller.clone(),
            None if node.tls().is_none() => Caller(None),
            None => Caller::unidentified(node),
        }
    }

    #[cold]
    fn unidentified(node: &Arc<NodeContext>) -> Caller {
        Caller::identify(node, &Peer::unknown(), &HeaderMap::new(), String::new(), Role::User)
    }

    /// Identifies the caller of `method`, which needs `role`, by its connection and its headers.
    #[must_use]
    pub fn identify(
        node: &Arc<NodeContext>,
        peer: &Peer,
        headers: &HeaderMap,
        method: String,
        role: Role,
    ) -> Caller {
        let (credential, users) = (Credential::of(peer, headers), node.users());
        let generation = users.generation();
        let rights = credential.rights(users, role);
        let user = match (&credential, &rights) {
            (Credential::User(name), _) => Some(Arc::clone(name)),
            (_, Rights::Of { account: Ok(account), .. }) => Some(Arc::clone(&account.name)),
            (Credential::Token(_), _) => {
                credential.account(users).ok().map(|it| Arc::clone(&it.name))
            }
            _ => None,
        };
        let cached = Mutex::new(Cached { generation, rights, has_shrunk: false });
        let from_node = peer.certified == Some(Certified::Node);
        let named = || headers.get_all(USER_METADATA).iter().nth(1)?.to_str().ok()?.parse().ok();
        let address = from_node.then(named).flatten().unwrap_or(peer.address);
        let target = OnceLock::new();
        // During the move to TLS, servers call in plaintext.
        let is_internal = (from_node || !peer.tls) && headers.contains_key(INTERNAL_METADATA);
        Caller(Some(Arc::new(Identity {
            node: Arc::clone(node),
            credential,
            user,
            address,
            is_counted: from_node && !headers.contains_key(UNCOUNTED_METADATA),
            is_internal,
            role,
            method,
            target,
            cached,
        })))
    }

    /// The name for logs: that of the user, `(node)` or `(anonymous)`.
    #[must_use]
    pub fn name(&self) -> &str {
        self.user().map_or(if self.is_node() { "(node)" } else { "(anonymous)" }, |user| user)
    }

    /// The verified user, which may be root. `None` for a node and for an anonymous caller.
    #[must_use]
    pub fn user(&self) -> Option<&Arc<str>> {
        self.0.as_ref()?.user.as_ref()
    }

    /// Whether the caller is a server of the cluster that acts for itself.
    #[must_use]
    pub fn is_node(&self) -> bool {
        self.0.as_ref().is_some_and(|identity| matches!(identity.credential, Credential::Node))
    }

    /// Whether its wide requests go to the audit log. A server without TLS has no audit log.
    #[inline]
    #[must_use]
    pub fn is_audited(&self) -> bool {
        self.0.as_ref().is_some_and(|identity| !identity.is_internal)
    }

    /// Whether another server has passed the request on, and has counted it.
    #[must_use]
    pub fn is_relayed(&self) -> bool {
        self.0.as_ref().is_some_and(|identity| identity.is_counted) && !self.is_node()
    }

    /// The other end of the connection, also through another server. `None` on a server without TLS.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.as_ref().map(|identity| identity.address)
    }

    /// The user's current record. `None` for nodes, root and anonymous callers, and while roles are off.
    #[must_use]
    pub fn account(&self) -> Option<Arc<Account>> {
        match self.rights() {
            Rights::All => None,
            Rights::Of { account, .. } => account.ok(),
        }
    }

    /// Whether roles are on, and the caller is neither a node, nor root, nor an administrator.
    #[must_use]
    pub fn is_restricted(&self) -> bool {
        !self.rights().include(&Grant::Admin)
    }

    /// Checks the caller's current grants with `needs`, and writes a denial to the audit log. In the
    /// mode `report` the line says what would be denied, and the check passes.
    #[inline]
    pub fn check(&self, needs: impl FnOnce(Grants<'_>) -> Allowed) -> Result<(), Denial> {
        let Rights::Of { account, enforced } = self.rights() else { return Ok(()) };
        let checked = account.and_then(|account| {
            needs(Grants::new(&account.grants)).map_err(|missing| {
                Denial::Forbidden(format!("user {} needs the grant {missing}", account.name))
            })
        });
        checked.or_else(|denial| self.deny(denial, enforced))
    }

    /// Denies a request that nobody may make while roles are on, not even a node.
    pub fn forbid(&self, reason: &str) -> Result<(), Denial> {
        let Some(identity) = &self.0 else { return Ok(()) };
        let users = identity.node.users();
        match users.state() {
            _ if users.were_on() => self.deny(Denial::Forbidden(reason.to_owned()), true),
            State::Unknown if users.requires_tls() => Err(USERS_UNKNOWN),
            _ => Ok(()),
        }
    }

    /// Checks a method between servers. If TLS is required, that does not depend on the roles' mode.
    pub(super) fn check_node(&self, tls_required: bool) -> Result<(), Denial> {
        if self.is_node() {
            return Ok(());
        }
        let enforced = match self.rights() {
            _ if tls_required => true,
            Rights::All => return Ok(()),
            Rights::Of { enforced, .. } => enforced,
        };
        let message = "only servers may call this method: it needs a node's certificate".to_owned();
        match self.user() {
            Some(_) => self.deny(Denial::Forbidden(message), enforced),
            None => self.deny(Denial::Unauthenticated(message), enforced),
        }
    }

    #[cold]
    fn deny(&self, denial: Denial, enforced: bool) -> Result<(), Denial> {
        match (&denial, &self.0) {
            (Denial::Undecided(_), _) | (_, None) => {}
            _ if enforced => self.log_denial(&denial.to_string()),
            (_, Some(identity)) => {
                self.action().would_deny(&identity.node.denials, &denial.to_string());
            }
        }
        if enforced { Err(denial) } else { Ok(()) }
    }

    /// Writes a denial to the audit log. A server without TLS has none.
    pub(crate) fn log_denial(&self, reason: &str) {
        if let Some(identity) = &self.0 {
            self.action().denied(&identity.node.denials, reason);
        }
    }

    /// For an open stream: waits until [`Caller::check`] fails.
    pub async fn denied(self, needs: impl Fn(Grants<'_>) -> Allowed) -> Denial {
        self.first_failure(|caller| caller.check(&needs)).await
    }

    /// For an open stream whose needs change: waits until the caller has lost any right. The client
    /// then opens a new stream, and learns there what it may still do.
    pub async fn lost_a_right(self) -> Denial {
        let check = |caller: &Caller| {
            caller.check(|_| Ok(()))?;
            match caller.0.as_ref().is_some_and(|identity| identity.cached.lock().has_shrunk) {
                true => Err(Denial::Undecided("the user's grants have changed: call again")),
                false => Ok(()),
            }
        };
        self.first_failure(check).await
    }

    async fn first_failure(self, check: impl Fn(&Caller) -> Result<(), Denial>) -> Denial {
        if let Some(identity) = self.0.as_ref().filter(|_| !self.is_node()) {
            let mut changes = identity.node.users().changes();
            loop {
                if let Err(denial) = check(&self) {
                    return denial;
                }
                if changes.changed().await.is_err() {
                    break;
                }
            }
        }
        std::future::pending().await
    }

    /// What a server names when it passes this caller's request on. `None` if the request keeps the
    /// server's own identity: the caller is a node, or the server has no TLS.
    #[must_use]
    pub fn name_for_next_server(&self) -> Option<&str> {
        let identity = self.0.as_ref().filter(|_| !self.is_node())?;
        Some(identity.user.as_deref().unwrap_or(NOBODY))
    }

    /// Prepares the headers of a request that this server passes on: the caller's name replaces the
    /// caller's own claims.
    pub fn pass_on(&self, headers: &mut HeaderMap) {
        headers.remove(header::AUTHORIZATION);
        headers.remove(USER_METADATA);
        // On a node's connection, this claim would keep the call out of the audit log.
        if self.is_audited() {
            headers.remove(INTERNAL_METADATA);
        }
        if let Some(name) = self.name_for_next_server() {
            let name = HeaderValue::from_str(name).unwrap_or(HeaderValue::from_static(NOBODY));
            headers.insert(USER_METADATA, name);
            // The address, for the audit log. A server of 0.5 would pass on a client's claim in any other header.
            if let Some(Ok(address)) = self.address().map(|it| it.to_string().parse()) {
                headers.append(USER_METADATA, address);
            }
        }
    }

    /// Has the next server count the requests of a relayed call against the user's quotas.
    pub fn mark_uncounted(headers: &mut HeaderMap) {
        headers.insert(UNCOUNTED_METADATA, HeaderValue::from_static("1"));
    }

    /// Names the object of an administrative call, for the audit log. It must contain no value or secret.
    pub fn set_target(&self, target: impl FnOnce() -> String) {
        if let Some(identity) = &self.0 {
            identity.target.get_or_init(target);
        }
    }

    /// As [`Caller::set_target`], for the caller of the request with these extensions.
    pub fn set_target_of(extensions: &Extensions, target: impl FnOnce() -> String) {
        if let Some(caller) = extensions.get::<Caller>() {
            caller.set_target(target);
        }
    }

    /// The call, for the audit log.
    #[must_use]
    pub fn action(&self) -> Action<'_> {
        let identity = self.0.as_deref();
        Action {
            user: self.name(),
            peer: self.address(),
            method: identity.map_or("", |identity| &identity.method),
            target: identity.and_then(|identity| identity.target.get()).map_or("", |text| text),
        }
    }

    #[inline]
    fn rights(&self) -> Rights {
        match &self.0 {
            None => Rights::All,
            Some(identity) => identity.rights(),
        }
    }
}

impl Identity {
    /// Every check gets its rights here, so `has_shrunk` misses no right that was ever used.
    fn rights(&self) -> Rights {
        let (mut cached, users) = (self.cached.lock(), self.node.users());
        let generation = users.generation();
        // The copy can miss its lease for a moment without a new generation.
        let is_undecided =
            matches!(cached.rights, Rights::Of { account: Err(Denial::Undecided(_)), .. });
        if cached.generation != generation || is_undecided {
            let rights = self.credential.rights(users, self.role).for_call_of(self.user.as_ref());
            let has_shrunk = cached.has_shrunk || !rights.include_all(&cached.rights);
            *cached = Cached { generation, rights, has_shrunk };
        }
        cached.rights.clone()
    }
}

impl Credential {
    fn of(peer: &Peer, headers: &HeaderMap) -> Credential {
        let token = headers.get(header::AUTHORIZATION).filter(|_| peer.tls).and_then(|value| {
            let (scheme, token) = value.as_bytes().split_at_checked("Bearer ".len())?;
            scheme.eq_ignore_ascii_case(b"Bearer ").then(|| token.trim_ascii())
        });
        match (&peer.certified, headers.get(USER_METADATA), token) {
            (Some(Certified::Node), Some(name), _) => match name.to_str() {
                Ok(NOBODY) | Err(_) => Credential::None,
                Ok(name) => Credential::User(name.into()),
            },
            (_, _, Some(token)) => Credential::Token(token.into()),
            (Some(Certified::Node), ..) => Credential::Node,
            (Some(Certified::User(name)), ..) => Credential::User(Arc::clone(name)),
            (None, ..) => Credential::None,
        }
    }

    fn rights(&self, users: &Users, role: Role) -> Rights {
        match (self, users.state()) {
            (Credential::Node, _) | (_, State::Off) => Rights::All,
            (Credential::User(name), _) if **name == *ROOT => Rights::All,
            // Roles can be on only where TLS is required. During the move to TLS the servers
            // themselves are anonymous, and must be served to load their copies.
            (_, State::Unknown)
                if !users.requires_tls() && !users.were_on() && users.may_have_users() =>
            {
                Rights::All
            }
            (_, State::Unknown) if role == Role::Monitor => self.last_known_rights(users),
            (_, State::Unknown) => Rights::Of { account: Err(USERS_UNKNOWN), enforced: true },
            (_, state) => Rights::Of { account: self.account(users), enforced: state == State::On },
        }
    }

    /// Monitoring must work during an outage, so it needs no lease.
    fn last_known_rights(&self, users: &Users) -> Rights {
        let account = match users.last_monitors() {
            Some(_) if !users.were_on() => return Rights::All,
            monitors => monitors.and_then(|monitors| self.account_in(&monitors).ok()),
        };
        Rights::Of { account: account.ok_or(USERS_UNKNOWN), enforced: true }
    }

    fn account(&self, users: &Users) -> Result<Arc<Account>, Denial> {
        let accounts = users.accounts().ok_or(USERS_UNKNOWN)?;
        self.account_in(&accounts)
    }

    fn account_in(&self, accounts: &Accounts) -> Result<Arc<Account>, Denial> {
        let account = match self {
            Credential::User(name) => {
                accounts.by_name(name).ok_or_else(|| format!("there is no user {name}"))
            }
            Credential::Token(token) => accounts.by_token(token).map_err(str::to_owned),
            Credential::None | Credential::Node => {
                Err("the request has no identity: send a token or a user's certificate".to_owned())
            }
        };
        account.cloned().map_err(Denial::Unauthenticated)
    }
}

const USERS_UNKNOWN: Denial =
    Denial::Undecided("this server has no current copy of the users: try again, or ask another");

impl Rights {
    /// A call that began before this server knew its token has no `user` for the audit log, so it must
    /// begin again. The mode `report` ends no call, and must still log what the account lacks.
    fn for_call_of(mut self, user: Option<&Arc<str>>) -> Rights {
        if let Rights::Of { account, enforced: true } = &mut self
            && account.as_ref().is_ok_and(|account| user != Some(&account.name))
        {
            *account = Err(Denial::Undecided("the call is older than its token: call again"));
        }
        self
    }

    fn include(&self, grant: &Grant) -> bool {
        match self {
            Rights::All | Rights::Of { enforced: false, .. } => true,
            Rights::Of { account, .. } => account.as_ref().is_ok_and(|account| {
                account.grants.iter().any(|own| own == grant || *own == Grant::Admin)
            }),
        }
    }

    fn include_all(&self, other: &Rights) -> bool {
        match other {
            Rights::All | Rights::Of { enforced: false, .. } => self.include(&Grant::Admin),
            Rights::Of { account, .. } => {
                account.iter().flat_map(|account| &account.grants).all(|grant| self.include(grant))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_client::pb;

    fn caller(tls: bool, certified: Option<Certified>, headers: &[(&'static str, &str)]) -> Caller {
        let peer = Peer { address: ([127, 0, 0, 1], 1).into(), tls, certified };
        let pairs =
            headers.iter().map(|(name, text)| (name.parse().unwrap(), text.parse().unwrap()));
        let node = NodeContext::unsecured(Arc::default());
        Caller::identify(&node, &peer, &pairs.collect(), String::new(), Role::User)
    }

    #[test]
    fn a_caller_has_the_rights_that_its_own_node_gives() {
        let [waiting, open] = [(); 2].map(|()| NodeContext::unsecured(Arc::default()));
        waiting.users().enable(false);
        assert_eq!(Caller::unidentified(&waiting).check(|_| Ok(())), Err(USERS_UNKNOWN));
        assert_eq!(Caller::unidentified(&open).check(|_| Ok(())), Ok(()));
    }

    #[test]
    fn only_a_node_can_name_the_address_of_its_caller() {
        let claims = [(USER_METADATA, "a"), (USER_METADATA, "192.0.2.7:9")];
        let address = |by| caller(true, by, &claims).address().unwrap();
        assert_eq!(address(Some(Certified::Node)).to_string(), "192.0.2.7:9");
        assert_ne!(address(None).to_string(), "192.0.2.7:9");
    }

    #[test]
    fn a_user_cannot_leave_the_audit_log_through_a_relay() {
        for (certified, is_kept) in [(Certified::User("a".into()), false), (Certified::Node, true)]
        {
            let mut headers = HeaderMap::new();
            headers.insert(INTERNAL_METADATA, HeaderValue::from_static("1"));
            caller(true, Some(certified), &[(INTERNAL_METADATA, "1")]).pass_on(&mut headers);
            assert_eq!(headers.contains_key(INTERNAL_METADATA), is_kept);
        }
    }

    #[test]
    fn only_a_node_can_name_a_user_and_then_it_is_no_node() {
        let names_root = [(USER_METADATA, "root")];
        assert_eq!(caller(true, None, &names_root).name(), "(anonymous)");
        assert_eq!(caller(true, Some(Certified::User("a".into())), &names_root).name(), "a");
        assert_eq!(caller(true, Some(Certified::Node), &[]).name(), "(node)");
        for (named, name) in [("a", "a"), (NOBODY, "(anonymous)")] {
            let relayed = caller(true, Some(Certified::Node), &[(USER_METADATA, named)]);
            assert_eq!(relayed.name(), name);
            assert!(relayed.check_node(true).is_err());
        }
    }

    #[test]
    fn a_call_that_is_older_than_its_token_is_checked_in_the_mode_report() {
        let accounts = Accounts::new(vec![pb::User { name: "a".into(), ..pb::User::default() }]);
        let has_account = |user: Option<&str>, enforced| {
            let account = Ok(Arc::clone(accounts.by_name("a").unwrap()));
            let rights = Rights::Of { account, enforced }.for_call_of(user.map(Arc::from).as_ref());
            matches!(rights, Rights::Of { account: Ok(_), .. })
        };
        assert!(has_account(None, false));
        assert!(!has_account(None, true));
        assert!(has_account(Some("a"), true));
    }

    #[test]
    fn a_token_counts_only_with_tls() {
        let is_token =
            |caller: Caller| matches!(caller.0.unwrap().credential, Credential::Token(_));
        assert!(is_token(caller(true, None, &[("authorization", "bearer x")])));
        assert!(!is_token(caller(true, None, &[("authorization", "Basic xyz")])));
        assert!(!is_token(caller(false, None, &[("authorization", "Bearer x")])));
    }

    #[test]
    fn a_request_that_is_passed_on_loses_the_claims_of_its_caller() {
        let passed_on = |caller: Caller| {
            let mut headers = HeaderMap::new();
            headers.insert(USER_METADATA, HeaderValue::from_static("root"));
            headers.insert(header::AUTHORIZATION, HeaderValue::from_static("Bearer x"));
            headers.append(USER_METADATA, HeaderValue::from_static("192.0.2.7:9"));
            caller.pass_on(&mut headers);
            headers.values().map(|value| value.to_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        let address = caller(true, None, &[]).address().unwrap().to_string();
        assert_eq!(passed_on(caller(true, None, &[])), [NOBODY, &*address]);
        assert_eq!(
            passed_on(caller(true, Some(Certified::User("a".into())), &[])),
            ["a", &*address]
        );
        assert!(passed_on(caller(true, Some(Certified::Node), &[])).is_empty());
    }
}

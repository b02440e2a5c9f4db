//! Sets up users, roles and tokens.

use lograft_client::{RawClient, token};
use lograft_proto::v1;
use lograft_proto::v1::change_auth_request::Change;

use crate::cluster::{Cluster, Runner};

/// Returns a role that may read and write the keys with a prefix.
pub fn role(name: &str, prefix: &str) -> v1::Role {
    let keys = v1::KeyPermission { prefix: prefix.into(), read: true, write: true, ..Default::default() };
    v1::Role { name: name.into(), keys: vec![keys], ..Default::default() }
}

/// Sets a role, and a user of the same name who has that role and this token.
pub async fn set_user(client: &RawClient, role: v1::Role, token: &str) {
    let name = &role.name;
    let user = v1::User { name: name.clone(), roles: vec![name.clone()], ..Default::default() };
    let token = v1::Token { user: name.clone(), sha256: digest(token), ..Default::default() };
    for change in [Change::SetRole(role), Change::SetUser(user), Change::AddToken(token)] {
        client.change_auth(change).await.expect("the change is applied");
    }
}

/// Returns the hash under which a cluster stores a token.
pub fn digest(token: &str) -> String {
    token::digest(token).expect("a token")
}

impl<R: Runner> Cluster<R> {
    /// Adds the user `root`, who has every permission and [`Self::root_token`], and enables auth.
    pub async fn enable_auth(&self) {
        set_user(&self.lograft(), v1::Role { operator: true, ..role("root", "") }, &self.root_token).await;
        self.change_auth(Change::Enabled(true)).await;
    }

    /// Adds a user who may read and write a prefix, and returns a token.
    pub async fn add_user(&self, name: &str, prefix: &str) -> String {
        let token = token::new();
        set_user(&self.lograft(), role(name, prefix), &token).await;
        token
    }

    /// Makes a change as `root`, through the first node.
    pub async fn change_auth(&self, change: Change) {
        self.lograft().change_auth(change).await.expect("the change is applied");
    }
}

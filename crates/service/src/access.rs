//! Authentication and authorization, and the management of users, roles and tokens.

pub(crate) mod authorizer;
mod expired_tokens;
pub(crate) mod federation;
pub(crate) mod login;
pub(crate) mod management;
pub(crate) mod principal;
pub(crate) mod root_token;
pub(crate) mod session;

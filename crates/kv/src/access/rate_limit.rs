//! The rate limits of users and client addresses. The state machine only stores them: each node enforces them by
//! itself.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::Access;
use crate::command::effect::Refusal;

/// The maximum number of rate limits. Must never change: nodes with different limits would diverge.
pub const MAX_RATE_LIMITS: usize = 256;

/// Whose requests a rate limit counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LimitedClient {
    /// An authenticated user.
    User(String),
    /// An IPv4 address, or the first address of an IPv6 /64.
    Address(IpAddr),
}

/// What a client may ask of each node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    /// Whose requests count.
    pub client: LimitedClient,
    /// Requests per second; 0 means unlimited.
    pub requests_per_s: u64,
    /// Written bytes of keys and values per second; 0 means unlimited.
    pub bytes_per_s: u64,
}

impl fmt::Display for LimitedClient {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(name) => write!(formatter, "user {}", name.escape_debug()),
            Self::Address(address) => write!(formatter, "address {address}"),
        }
    }
}

impl Access {
    pub(super) fn set_rate_limit(&mut self, limit: &RateLimit) -> Result<(), Refusal> {
        if let LimitedClient::User(name) = &limit.client
            && !self.users.contains_key(name)
            && !self.federation.has_name(name)
        {
            return Err(Refusal::NoUser(name.clone()));
        }
        self.remove_rate_limit(&limit.client);
        if self.rate_limits.len() >= MAX_RATE_LIMITS {
            return Err(Refusal::RateLimitsFull);
        }
        self.rate_limits.push(limit.clone());
        self.rate_limits.sort_by(|one, other| one.client.cmp(&other.client));
        Ok(())
    }

    pub(super) fn remove_rate_limit(&mut self, client: &LimitedClient) -> Option<RateLimit> {
        let position = self.rate_limits.iter().position(|limit| limit.client == *client)?;
        Some(self.rate_limits.remove(position))
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::{AccessChange, Command};

    fn set(address: usize) -> AccessChange {
        let client = LimitedClient::Address(Ipv4Addr::from_bits(address as u32).into());
        AccessChange::SetRateLimit(RateLimit { client, requests_per_s: 1, bytes_per_s: 0 })
    }

    #[test]
    fn at_the_maximum_a_rate_limit_can_be_replaced_but_not_added() {
        let mut access = Access::default();
        for address in 0..MAX_RATE_LIMITS {
            access = access.with(&set(address)).unwrap();
        }
        assert_eq!(access.with(&set(0)).unwrap().with(&set(MAX_RATE_LIMITS)), Err(Refusal::RateLimitsFull));
    }

    #[test]
    fn a_rate_limit_needs_no_free_space() {
        assert!(Command::Access(set(1)).only_deletes());
    }

    #[test]
    fn the_limit_of_a_user_needs_the_user_and_is_removed_with_them() {
        let name = || "ann".to_owned();
        let client = LimitedClient::User(name());
        let remove = AccessChange::RemoveRateLimit(client.clone());
        let limit = AccessChange::SetRateLimit(RateLimit { client, requests_per_s: 1, bytes_per_s: 0 });
        let others = Access::default().with(&set(1)).unwrap();
        assert_eq!(others.clone().with(&limit), Err(Refusal::NoUser(name())));
        assert_eq!(others.clone().with(&remove), Err(Refusal::NoRateLimit));

        let add = AccessChange::AddUser { name: name(), password: None };
        let limited = others.clone().with(&add).unwrap().with(&limit).unwrap();
        assert_eq!(limited.rate_limits[0].client, LimitedClient::User(name()), "the limits are sorted");
        assert_eq!(limited.with(&AccessChange::RemoveUser { name: name() }), Ok(others));
    }
}

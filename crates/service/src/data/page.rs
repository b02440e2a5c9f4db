//! How many items one page of a list has: of keys, changes, differences or leases.
//!
//! An ordinary page has at most [`MAX_LIST_KEYS`] items, which take little memory of their own until they are encoded. A
//! large page has as many as fit into [`MAX_LIST_BYTES`], so its memory is reserved before it is built. If that is not
//! available at once, the caller gets an ordinary page.

use lograft_node::config::limits::{MAX_LIST_BYTES, MAX_LIST_KEYS};

use crate::{Error, RequestContext, ResponsePermit, Service};

/// The size of page that a request asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PageLimit {
    /// At most [`MAX_LIST_KEYS`] items.
    #[default]
    Ordinary,
    /// See the [module](self).
    Large,
    /// At most this many items.
    Items(u32),
}

impl PageLimit {
    /// Interprets the fields `limit` and `large_page` of a request.
    pub const fn new(limit: u32, large_page: bool) -> Self {
        match (limit, large_page) {
            (0, false) => Self::Ordinary,
            (0, true) => Self::Large,
            (limit, _) => Self::Items(limit),
        }
    }

    /// `items` names what is listed.
    pub(crate) fn validate(self, items: &str) -> Result<(), Error> {
        match self {
            Self::Items(limit) if limit > MAX_LIST_KEYS => Err(Error::invalid(format!(
                "the requested limit is {limit} {items}, the maximum is {MAX_LIST_KEYS}"
            ))),
            Self::Ordinary | Self::Large | Self::Items(_) => Ok(()),
        }
    }
}

/// A page that may now be built.
#[derive(Debug)]
pub(crate) struct ReservedPage {
    pub(crate) max_items: usize,
    /// [`MAX_LIST_BYTES`], for a large page.
    permit: Option<ResponsePermit>,
}

impl ReservedPage {
    pub(crate) const fn is_large(&self) -> bool {
        self.permit.is_some()
    }

    /// Reserves `size_bytes` for the response, unless that has been done.
    pub(crate) async fn cover(mut self, context: &RequestContext, size_bytes: usize) -> Result<(), Error> {
        // A request must hold no permit while it waits for another.
        match self.permit.take().filter(|_| size_bytes <= MAX_LIST_BYTES) {
            Some(permit) => context.reservation.attach(permit),
            None => context.reserve_response(size_bytes).await?,
        }
        Ok(())
    }
}

impl Service {
    /// Decides the size of a page whose items take about `item_bytes` each.
    pub(crate) fn reserve_page(
        &self,
        context: &RequestContext,
        limit: PageLimit,
        item_bytes: usize,
    ) -> ReservedPage {
        let ordinary = MAX_LIST_KEYS as usize;
        let fitting = MAX_LIST_BYTES / item_bytes;
        match limit {
            PageLimit::Items(limit) => ReservedPage { max_items: limit as usize, permit: None },
            PageLimit::Large
                if fitting > ordinary
                    && !self.lacks_memory()
                    && let Some(permit) = context.reservation.try_reserve_response(MAX_LIST_BYTES) =>
            {
                ReservedPage { max_items: fitting, permit: Some(permit) }
            }
            PageLimit::Ordinary | PageLimit::Large => ReservedPage { max_items: ordinary, permit: None },
        }
    }
}

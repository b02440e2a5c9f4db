//! What a job has to tell its user, apart from its result.

/// How many notices of one kind are kept.
const MAX_ALIKE: usize = 20;

/// One line for the user. It quotes keys, but no values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// Whether the result may differ from what the user expects. Otherwise it is a plain report.
    pub is_warning: bool,
    /// The text.
    pub message: String,
}

/// The notices of a job, in order. They matter even if the job then fails.
#[derive(Debug, Default)]
pub struct Notices(Vec<Notice>);

impl Notices {
    /// Removes and returns those collected so far.
    pub fn take(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.0)
    }

    pub(crate) fn note(&mut self, message: String) {
        self.0.push(Notice { is_warning: false, message });
    }

    pub(crate) fn warn(&mut self, message: String) {
        self.0.push(Notice { is_warning: true, message });
    }

    /// Notes the first few of `messages`, and the number of the others.
    pub(crate) fn note_first(&mut self, messages: impl IntoIterator<Item = String>) {
        self.add_first(false, messages.into_iter());
    }

    /// Like [`Self::note_first`], for warnings.
    pub(crate) fn warn_first(&mut self, messages: impl IntoIterator<Item = String>) {
        self.add_first(true, messages.into_iter());
    }

    fn add_first(&mut self, is_warning: bool, mut messages: impl Iterator<Item = String>) {
        self.0.extend(messages.by_ref().take(MAX_ALIKE).map(|message| Notice { is_warning, message }));
        let others = messages.count();
        if others > 0 {
            self.note(format!("and {others} more"));
        }
    }
}

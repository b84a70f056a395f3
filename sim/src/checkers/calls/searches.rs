//! The listings of jobs. A server may end their pages early, and applies entries while it builds one.

use std::collections::BTreeMap;

use restante_model::{Model, Role};
use restante_proto::job::search::{JobCount, JobDetails, JobPage, error_kind};
use restante_proto::request::query::{Answer, Query};
use serde::Deserialize as _;

use crate::checkers::audit::{Audit, Record};
use crate::history::Known;

/// Whether `query` lists jobs, and a server can have built this answer from the states during the call.
pub(super) fn is_page(audit: &Audit<'_>, record: &Record<'_>, query: &Query, answer: &Known<Answer>) -> bool {
    let states = audit.states(record.window());
    let answers = states.clone().filter_map(|state| state.answer(record.actor(state)?, query).ok());
    match (query, Answer::deserialize(answer.pattern())) {
        (Query::Jobs(search), Ok(Answer::Jobs(page))) => {
            let found = |state: &Model| {
                let queue = state.find(record.actor(state)?.namespace, Role::Queue, &search.queue)?;
                let mut jobs = state.search(queue, &search.filter, search.from.map_or(u64::MAX, |from| from.as_of));
                // Like `normalize`, which has been applied to the page.
                jobs.iter_mut().for_each(|job| job.unique_key = job.unique_key.map(|_| 0));
                Some(jobs)
            };
            let listings = Listings(states.filter_map(found).collect());
            page.jobs.len() <= search.limit as usize
                && match search.limit {
                    0 => listings.have_counts(&page),
                    _ => page.counts.is_empty() && listings.have_page(&page.jobs, page.next.is_some()),
                }
        }
        (Query::Dependencies { from, .. }, Ok(Answer::Dependencies(page))) => {
            let pages = answers.filter_map(|it| if let Answer::Dependencies(page) = it { Some(page) } else { None });
            let has_end = pages.clone().any(|it| match page.more {
                true => !page.items.is_empty() && (it.more || page.items.len() < it.items.len()),
                false => !it.more && page.items.len() == it.items.len(),
            });
            has_end
                && page
                    .items
                    .iter()
                    .zip(u64::from(*from)..)
                    .all(|(item, position)| u64::from(item.position) == position)
                && Listings(pages.map(|it| it.items).collect()).have_page(&page.items, page.more)
        }
        (Query::JobQueues(_), Ok(Answer::JobQueues(page))) => {
            let names = answers.filter_map(|it| if let Answer::JobQueues(page) = it { Some(page.items) } else { None });
            !page.more && Listings(names.collect()).have_page(&page.items, false)
        }
        _ => false,
    }
}

/// The rows of one listing in each state.
struct Listings<T>(Vec<Vec<T>>);

impl<T: PartialEq> Listings<T> {
    /// The rows that are the same in all states.
    fn lasting(&self) -> impl Iterator<Item = &T> {
        self.0.iter().take(1).flatten().filter(|row| self.0.iter().all(|listing| listing.contains(row)))
    }

    /// Each row must be that of some state, and the lasting ones must come in order, once and without a gap.
    fn have_page(&self, rows: &[T], has_more: bool) -> bool {
        let lasting = Vec::from_iter(self.lasting());
        let seen = Vec::from_iter(rows.iter().filter(|row| lasting.contains(row)));
        !self.0.is_empty()
            && rows.iter().all(|row| self.0.iter().any(|listing| listing.contains(row)))
            && if has_more { lasting.starts_with(&seen) } else { lasting == seen }
    }
}

impl Listings<JobDetails> {
    /// A last page counts every lasting job. A job that changes can be counted once for each of its forms.
    fn have_counts(&self, page: &JobPage) -> bool {
        let group = |job: &JobDetails| (job.task.clone(), job.info.state, job.info.error.as_deref().map(error_kind));
        let mut groups = BTreeMap::<_, [u64; 3]>::new();
        for job in self.lasting().filter(|_| page.next.is_none()) {
            groups.entry(group(job)).or_default()[0] += 1;
        }
        for JobCount { task, state, error, jobs } in page.counts.iter().cloned() {
            groups.entry((task, state, error)).or_default()[1] += jobs;
        }
        for (index, listing) in self.0.iter().enumerate() {
            for job in listing.iter().filter(|job| index == 0 || !self.0[index - 1].contains(job)) {
                groups.entry(group(job)).or_default()[2] += 1;
            }
        }
        !self.0.is_empty() && groups.values().all(|[least, counted, most]| (least..=most).contains(&counted))
    }
}

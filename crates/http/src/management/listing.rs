//! The query parameters that filter, sort and page a listing, and select its columns.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;
use restante_proto::limits::PATTERN_SIZE_MAX;
use restante_proto::routing::NamePattern;
use restante_proto::routing::policy::pattern_size;
use serde_json::{Map, Value as Json, json};

use super::error::ApiError;

/// Maximum number of items that one request collects.
pub(super) const ITEMS_MAX: usize = 50_000;

/// Maximum number of fields in `columns`.
const COLUMNS_MAX: usize = 64;

/// The size of a page unless the request gives one, and the largest, as in RabbitMQ.
const PAGE_SIZE_DEFAULT: usize = 100;
const PAGE_SIZE_MAX: usize = 500;

/// The query of a request. Unknown parameters are ignored, as in RabbitMQ.
pub(super) struct Listing {
    parameters: BTreeMap<String, String>,
    filter: Filter,
    columns: Vec<String>,
}

/// Selects names, without regard to case.
enum Filter {
    Substring(String),
    Pattern(NamePattern),
}

fn field<'a>(item: &'a Json, path: &str) -> Option<&'a Json> {
    path.split('.').try_fold(item, |value, name| value.get(name))
}

/// Checks that a listing may have `count` items.
pub(super) fn check_count(count: usize) -> Result<(), ApiError> {
    match count {
        ..=ITEMS_MAX => Ok(()),
        _ => Err(ApiError::bad_request(format_args!(
            "the listing has more than {ITEMS_MAX} items; name a virtual host, filter it with `name`, or use /v1"
        ))),
    }
}

impl Listing {
    pub fn parse(query: &str) -> Result<Self, ApiError> {
        let decode = |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let parameters = BTreeMap::from_iter(pairs.map(|(name, value)| (decode(name), decode(value))));
        let name = parameters.get("name").map_or("", String::as_str);
        let filter = if parameters.get("use_regex").is_some_and(|it| it == "true") {
            let expression = if name.starts_with("^(?!") { name.to_owned() } else { format!("(?i){name}") };
            let pattern = (pattern_size(name) <= PATTERN_SIZE_MAX).then(|| NamePattern::new(&expression)).flatten();
            let reason = "`name` must be a short regular expression without lookaround or backreferences";
            Filter::Pattern(pattern.ok_or_else(|| ApiError::bad_request(reason))?)
        } else {
            Filter::Substring(name.to_lowercase())
        };
        let columns = parameters.get("columns").into_iter().flat_map(|it| it.split(',')).filter(|it| !it.is_empty());
        let columns = Vec::from_iter(columns.map(str::to_owned));
        if columns.len() > COLUMNS_MAX {
            return Err(ApiError::bad_request(format_args!("`columns` may name at most {COLUMNS_MAX} fields")));
        }
        Ok(Self { parameters, filter, columns })
    }

    pub fn flag(&self, name: &str) -> bool {
        self.parameters.get(name).is_some_and(|value| value == "true")
    }

    pub fn matches(&self, name: &str) -> bool {
        match &self.filter {
            Filter::Substring(part) => part.is_empty() || name.to_lowercase().contains(part),
            Filter::Pattern(pattern) => pattern.matches(name),
        }
    }

    /// Adds those of `found` to `items` that pass the filter, and returns the number of all.
    pub fn add_matching(&self, found: Vec<Json>, items: &mut Vec<Json>) -> Result<usize, ApiError> {
        let total = found.len();
        items.extend(found.into_iter().filter(|item| item["name"].as_str().is_none_or(|name| self.matches(name))));
        check_count(items.len()).map(|()| total)
    }

    /// Keeps only the fields that `columns` names. A dot separates the names of nested fields.
    pub fn select_columns(&self, item: Json) -> Json {
        if self.columns.is_empty() {
            return item;
        }
        let mut selected = Json::Object(Map::new());
        for (path, value) in self.columns.iter().filter_map(|path| Some((path, field(&item, path)?))) {
            // Each prefix of the path is an object in `item`, so it is one or absent in the selection.
            *path.split('.').fold(&mut selected, |parent, name| &mut parent[name]) = value.clone();
        }
        selected
    }

    fn number(&self, name: &str, max: usize) -> Result<Option<usize>, ApiError> {
        let parse = |text: &String| text.parse().ok().filter(|number| (1..=max).contains(number));
        let invalid = || ApiError::bad_request(format_args!("`{name}` must be from 1 to {max}"));
        self.parameters.get(name).map(|text| parse(text).ok_or_else(invalid)).transpose()
    }

    /// Sorts the items, and returns all of them as a list, or the page that was asked for.
    pub fn arrange(&self, mut items: Vec<Json>, total: usize) -> Result<Json, ApiError> {
        if let Some(path) = self.parameters.get("sort") {
            items.sort_by(|a, b| match [a, b].map(|item| field(item, path)) {
                [Some(Json::String(a)), Some(Json::String(b))] => a.cmp(b),
                values => {
                    let [a, b] = values.map(|value| value.and_then(Json::as_f64));
                    let [has_a, has_b] = values.map(|value| value.is_some_and(Json::is_string));
                    has_a.cmp(&has_b).then(a.partial_cmp(&b).unwrap_or(Ordering::Equal))
                }
            });
        }
        if self.flag("sort_reverse") {
            items.reverse();
        }
        let filtered = items.len();
        let Some(page) = self.number("page", ITEMS_MAX)? else {
            return Ok(items.into_iter().map(|item| self.select_columns(item)).collect());
        };
        let size = self.number("page_size", PAGE_SIZE_MAX)?.unwrap_or(PAGE_SIZE_DEFAULT);
        let pages = filtered.div_ceil(size);
        if page > pages.max(1) {
            return Err(ApiError::bad_request(format_args!("page {page} is out of range: there are {pages}")));
        }
        let items =
            Vec::from_iter(items.into_iter().skip((page - 1) * size).take(size).map(|it| self.select_columns(it)));
        Ok(json!({
            "filtered_count": filtered,
            "item_count": items.len(),
            "items": items,
            "page": page,
            "page_count": pages,
            "page_size": size,
            "total_count": total,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_is_filtered_sorted_paged_and_narrowed() {
        let query =
            "name=%5EJOB&use_regex=true&sort=stats.n&sort_reverse=true&page=2&page_size=2&columns=name,stats.n,x.y";
        let listing = Listing::parse(query).unwrap();
        let found = ["job1", "mail", "job2", "job3"].iter().zip(0..);
        let mut items = Vec::new();
        let found = found.map(|(name, n)| json!({ "name": name, "stats": { "n": n, "m": 0 } })).collect();
        let total = listing.add_matching(found, &mut items).unwrap();
        let page = listing.arrange(items, total).unwrap();
        assert_eq!(page["items"], json!([{ "name": "job1", "stats": { "n": 0 } }]));
        assert_eq!([&page["filtered_count"], &page["page_count"], &page["total_count"]], [3, 2, 4]);
        for pattern in ["(a{99}){99}".to_owned(), "(a)".repeat(17)] {
            assert!(Listing::parse(&format!("name={pattern}&use_regex=true")).is_err());
        }
    }
}

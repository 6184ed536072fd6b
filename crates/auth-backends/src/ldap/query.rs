//! Questions to a directory, in the terms of RabbitMQ's guide "LDAP" ("Authorisation Query Reference").

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;

use fancy_regex::RegexBuilder;
use ldap3::{Scope, ldap_escape};

use super::link::Link;
use super::template::Variables;

/// Most groups that are followed upwards from a user: a directory can have circles and crowds.
const MAX_GROUPS: usize = 1000;
/// Most steps back of a regular expression, as for permissions.
const BACKTRACK_LIMIT: usize = 20_000;

/// A question with the answer yes or no.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// The same for everybody.
    Constant(bool),
    /// Is there an entry of this name?
    Exists(String),
    /// Has the entry of this name the user among the values of an attribute?
    InGroup {
        /// Its name.
        dn: String,
        /// The attribute.
        attribute: String,
    },
    /// The same, or a group in which the user is, or a group in which that is.
    InGroupNested {
        /// The name of the group at the top.
        dn: String,
        /// The attribute.
        attribute: String,
        /// Whether groups are looked for below those right under the base, too.
        subtree: bool,
    },
    /// The first question whose variable has that value.
    For(Vec<(String, String, Query)>),
    /// Are both texts the same?
    Equals(Text, Text),
    /// Does the first text match the second, a regular expression?
    Match(Text, Text),
    /// All of them.
    And(Vec<Query>),
    /// One of them.
    Or(Vec<Query>),
    /// The contrary.
    Not(Box<Query>),
}

/// A text in a question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Text {
    /// As it is, with variables.
    String(String),
    /// The values of an attribute of an entry.
    Attribute {
        /// The entry's name.
        dn: String,
        /// The attribute.
        attribute: String,
    },
}

/// What a question can be about.
pub(super) struct Context<'a> {
    pub(super) variables: &'a Variables,
    /// Below which entry groups are looked for.
    pub(super) group_base: Option<&'a str>,
}

impl Query {
    /// Asks. An error is that of the directory, or of a question that makes no sense for these variables.
    pub(super) fn ask<'a>(
        &'a self,
        link: &'a mut Link,
        context: &'a Context<'a>,
    ) -> Pin<Box<dyn Future<Output = Result<bool, String>> + Send + 'a>> {
        Box::pin(async move {
            let Context { variables, group_base } = context;
            Ok(match self {
                Self::Constant(answer) => *answer,
                Self::Exists(dn) => link.has(&variables.fill_dn(dn), "(objectClass=*)").await?,
                Self::InGroup { dn, attribute } => {
                    let user = ldap_escape(variables.get("user_dn").unwrap_or_default());
                    link.has(&variables.fill_dn(dn), &format!("({attribute}={user})")).await?
                }
                Self::InGroupNested { dn, attribute, subtree } => match group_base {
                    Some(base) => {
                        let scope = if *subtree { Scope::Subtree } else { Scope::OneLevel };
                        let user = variables.get("user_dn").unwrap_or_default();
                        is_below(link, user, &variables.fill_dn(dn), attribute, base, scope).await?
                    }
                    None => false,
                },
                Self::For(cases) => {
                    let case = cases.iter().find(|(name, value, _)| variables.get(name) == Some(value));
                    let names: BTreeSet<&str> = cases.iter().map(|(name, ..)| name.as_str()).collect();
                    let missing = || format!("no clause of the 'for' query matches {names:?}");
                    case.ok_or_else(missing)?.2.ask(link, context).await?
                }
                Self::Equals(one, other) => {
                    let (one, other) = (one.read(link, variables).await?, other.read(link, variables).await?);
                    one.iter().any(|one| other.contains(one))
                }
                Self::Match(text, pattern) => {
                    let (texts, patterns) = (text.read(link, variables).await?, pattern.read(link, variables).await?);
                    let mut is_matched = false;
                    for pattern in patterns {
                        let regex = RegexBuilder::new(&pattern).backtrack_limit(BACKTRACK_LIMIT).build();
                        let regex = regex.map_err(|error| format!("invalid regular expression {pattern}: {error}"))?;
                        is_matched |= texts.iter().any(|text| regex.is_match(text).unwrap_or(false));
                    }
                    is_matched
                }
                Self::And(queries) => {
                    for query in queries {
                        if !query.ask(link, context).await? {
                            return Ok(false);
                        }
                    }
                    true
                }
                Self::Or(queries) => {
                    for query in queries {
                        if query.ask(link, context).await? {
                            return Ok(true);
                        }
                    }
                    false
                }
                Self::Not(query) => !query.ask(link, context).await?,
            })
        })
    }
}

impl Text {
    async fn read(&self, link: &mut Link, variables: &Variables) -> Result<Vec<String>, String> {
        match self {
            Self::String(text) => Ok(vec![variables.fill(text)]),
            Self::Attribute { dn, attribute } => link.values(&variables.fill_dn(dn), attribute).await,
        }
    }
}

/// Looks for the groups of an entry, then for theirs, until one is the target.
async fn is_below(
    link: &mut Link,
    entry: &str,
    target: &str,
    attribute: &str,
    base: &str,
    scope: Scope,
) -> Result<bool, String> {
    let target = normal(target);
    let mut seen = BTreeSet::new();
    let mut next = vec![entry.to_owned()];
    while let Some(member) = next.pop() {
        let groups = link.find(base, scope, &format!("({attribute}={})", ldap_escape(&*member))).await?;
        for group in groups {
            let name = normal(&group);
            if name == target {
                return Ok(true);
            }
            if seen.insert(name) {
                if seen.len() > MAX_GROUPS {
                    return Err(format!("{entry} is in more than {MAX_GROUPS} groups"));
                }
                next.push(group);
            }
        }
    }
    Ok(false)
}

/// Names of entries are the same in any case, and with spaces after their commas.
fn normal(dn: &str) -> String {
    dn.split(',').map(str::trim).collect::<Vec<_>>().join(",").to_lowercase()
}

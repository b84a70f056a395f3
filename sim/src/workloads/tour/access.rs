//! Episodes about users, roles, tokens, namespaces and the credentials of browsers.

use restante_proto::auth::{Credentials, Secret};
use restante_proto::client::Request;
use serde_json::{Value, json};

use super::episode::{Call, Episode, Step, Stop, delete, get, name, patch, post, put, text, verify};
use super::sending::FAR_OFF;
use crate::workloads::login::{self, Login};

const PASSWORD: &str = "correct horse";

impl Episode {
    fn authenticates(&self) -> bool {
        self.http.ctx.plan.mix.authenticates()
    }

    /// Requires that the list at `/v1/LIST` has `next` after `first`, and can be read without parameters.
    async fn expect_next(&mut self, list: &str, first: &str, next: &str) -> Step {
        self.expect(get(format!("/v1/{list}")), 200, json!({})).await?;
        let page = json!({ list: [{ "name": next }] });
        self.expect(get(format!("/v1/{list}?after={first}&limit=1")), 200, page).await.map(drop)
    }

    /// Sends a request with other credentials than the tour's.
    pub(super) async fn expect_as(
        &mut self,
        credentials: Option<Credentials>,
        call: Call,
        status: u64,
        body: Value,
    ) -> Step<Value> {
        self.http.login = Some(Login { credentials, namespace: None });
        let result = self.expect(call, status, body).await;
        self.http.login = None;
        result
    }
}

/// A user has the permissions of its roles, as they change.
pub(super) async fn users_and_roles(episode: &mut Episode) -> Step {
    let [a, b] = ["a", "b"].map(|suffix| episode.name(suffix));
    let (user, role, done) = (format!("/v1/users/{b}"), format!("/v1/roles/{b}"), json!({}));
    let (send, consume) = ("send queue:${user}", "consume queue:*");
    for (list, field, value) in [("roles", "permissions", send), ("users", "roles", &b)] {
        for body in [json!({ "name": a }), json!({ "name": b, field: [value] })] {
            episode.expect(post(format!("/v1/{list}"), body.clone()), 201, body).await?;
        }
        episode
            .expect(post(format!("/v1/{list}"), json!({ "name": a })), 409, json!({ "code": "already_exists" }))
            .await?;
        episode.expect_next(list, &a, &b).await?;
    }
    let check = get(format!("/v1/auth/check?user={b}&permission=send%20queue:{b}"));
    for (change, allowed) in [
        (post(format!("{role}/revoke"), json!({ "permissions": [send] })), false),
        (post(format!("{role}/grant"), json!({ "permissions": [send] })), true),
        (patch(&user, json!({ "disabled": true })), false),
        (patch(&user, json!({ "disabled": false })), true),
        (patch(&user, json!({ "roles": [a] })), false),
        (patch(&user, json!({ "roles": [b] })), true),
        (patch(&role, json!({ "permissions": [consume] })), false),
    ] {
        verify(&change, &json!(episode.call(&change).await?.status / 100), &json!(2))?;
        episode.expect(check.clone(), 200, json!({ "allowed": allowed })).await?;
    }
    episode.expect(get("/v1/auth/check?permission=admin"), 200, json!({ "allowed": true })).await?;
    episode.expect(get(&role), 200, json!({ "permissions": [consume], "built_in": false })).await?;
    episode.expect(delete(&role), 409, json!({ "code": "in_use" })).await?;
    for path in [user, role] {
        episode.expect(delete(&path), 204, done.clone()).await?;
        episode.expect(get(&path), 404, json!({ "code": "not_found" })).await?;
    }
    Ok(())
}

/// Tokens are listed until they are revoked, and a password can be set and removed on both protocols.
pub(super) async fn credentials(episode: &mut Episode) -> Step {
    let (a, done) = (episode.name("a"), json!({}));
    let (user, tokens) = (format!("/v1/users/{a}"), format!("/v1/tokens?user={a}"));
    episode.expect(post("/v1/users", json!({ "name": a })), 201, json!({ "has_password": false })).await?;
    let token = json!({ "user": a, "description": "first", "expires_at": FAR_OFF.1 });
    let token = episode.expect(post("/v1/tokens", token), 201, json!({ "user": a })).await?;
    let (secret, description) = (login::token(&a), "second".to_owned());
    let create =
        |request_id| Request::CreateToken { request_id, user: name(&a), token: secret, description, expires_at: None };
    episode.expect_native(create, json!({ "Operated": { "outcome": {} } })).await?;
    let first = episode.expect(get(format!("{tokens}&limit=1")), 200, json!({ "tokens": [{ "user": a }] })).await?;
    let rest = json!({ "tokens": [{ "user": a }], "next": null });
    episode.expect(get(format!("{tokens}&after={}", text(&first["next"]))), 200, rest).await?;
    episode.expect(get("/v1/tokens"), 200, done.clone()).await?;
    episode.expect(delete(format!("/v1/tokens/{}", text(&token["id"]))), 204, done.clone()).await?;
    episode.expect(get(&tokens), 200, json!({ "tokens": [{ "description": "second" }] })).await?;

    for password in [Some(Secret::new(PASSWORD)), None] {
        let (has_password, target) = (json!({ "has_password": password.is_some() }), format!("{user}/password"));
        let call = if password.is_some() { put(target, json!({ "password": PASSWORD })) } else { delete(target) };
        episode.expect(call, 204, done.clone()).await?;
        episode.expect(get(&user), 200, has_password.clone()).await?;
        let set = |request_id| Request::SetPassword { request_id, user: name(&a), password };
        episode.expect_native(set, json!({ "Operated": { "outcome": "Done" } })).await?;
        episode.expect(get(&user), 200, has_password).await?;
    }
    Ok(())
}

/// A user logs in with each kind of credential. Without authentication, there are none to make.
pub(super) async fn logins(episode: &mut Episode) -> Step {
    let (a, done) = (episode.name("a"), json!({}));
    let makers = ["/v1/tokens", "/v1/auth/tickets", "/v1/auth/session"].map(|target| post(target, Value::Null));
    let namespace = text(&episode.expect(get("/v1/auth/identity"), 200, done.clone()).await?["namespace"]);
    if !episode.authenticates() {
        for call in makers {
            episode.expect(call, 409, json!({ "code": "authentication_off" })).await?;
        }
        return episode.expect(delete("/v1/auth/session"), 204, done).await.map(drop);
    }
    episode.expect(post("/v1/users", json!({ "name": a })), 201, done.clone()).await?;
    episode.expect(put(format!("/v1/users/{a}/password"), json!({ "password": PASSWORD })), 204, done.clone()).await?;
    let password = Some(Credentials::Password { user: format!("{namespace}/{a}"), password: Secret::new(PASSWORD) });
    let token =
        episode.expect_as(password.clone(), post("/v1/tokens", done.clone()), 201, json!({ "user": a })).await?;
    let (token, identity) = (Some(Credentials::Token(Secret::new(text(&token["token"])))), get("/v1/auth/identity"));
    episode.expect_as(token.clone(), identity.clone(), 200, json!({ "user": a, "roles": [] })).await?;
    episode.expect_as(token.clone(), get("/v1/users"), 403, json!({ "permission": "admin" })).await?;
    let [_, ticket, session] = makers;
    let ticket = text(&episode.expect_as(token, ticket, 201, done.clone()).await?["ticket"]);
    let stream = get(format!("/v1/clients/{a}/inbox/events?ticket={ticket}"));
    episode.expect_as(None, stream, 403, json!({ "code": "permission_denied" })).await?;

    episode.http.login = Some(Login { credentials: password, namespace: None });
    let head = episode.call(&session).await?.head;
    let cookie = head.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next());
    let cookie = cookie.ok_or_else(|| Stop::Wrong(format!("{session} set no cookie: {head}")))?;
    let with_cookie = |call: Call| call.header("cookie", cookie).header("sec-fetch-site", "same-origin");
    episode.expect_as(None, with_cookie(identity.clone()), 200, json!({ "user": a })).await?;
    episode.expect_as(None, with_cookie(delete("/v1/auth/session")), 204, done).await?;
    episode.expect_as(None, identity, 401, json!({ "code": "unauthenticated" })).await.map(drop)
}

/// A namespace has its own names and quotas, and can be deleted once it is empty.
pub(super) async fn namespaces(episode: &mut Episode) -> Step {
    let [a, b, c] = ["a", "b", "c"].map(|suffix| episode.name(suffix));
    let (path, done) = (format!("/v1/namespaces/{b}"), json!({}));
    let quotas = |storage: u64| json!({ "storage_bytes": storage, "connections": 100, "messages_per_second": 1000 });
    for body in [json!({ "name": a }), json!({ "name": b, "quotas": quotas(9000) }), json!({ "name": c, "quotas": {} })]
    {
        episode.expect(post("/v1/namespaces", body.clone()), 201, body).await?;
    }
    episode.expect_next("namespaces", &a, &b).await?;
    let admin = Login::admin(&episode.http.ctx.plan).credentials;
    let register = |client: &str| post(format!("/v1/clients?namespace={b}"), json!({ "name": client }));
    episode.expect_as(admin.clone(), register(&a), 201, done.clone()).await?;
    episode.expect(get(format!("/v1/clients/{a}")), 404, json!({ "code": "not_registered" })).await?;
    for change in [quotas(1), done.clone()] {
        episode.expect(patch(format!("{path}/quotas"), change), 204, done.clone()).await?;
        episode.expect(get(&path), 200, json!({ "quotas": quotas(1), "clients": 1 })).await?;
    }
    episode.expect(delete(&path), 409, json!({ "code": "in_use" })).await?;
    episode.expect_as(admin, delete(format!("/v1/clients/{a}?namespace={b}")), 204, done.clone()).await?;
    episode.expect(delete(&path), 204, done).await?;
    episode.expect(get(&path), 404, json!({ "code": "not_found" })).await.map(drop)
}

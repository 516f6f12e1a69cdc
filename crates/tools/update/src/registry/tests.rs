//! A registry on the loopback interface, whose answers each test chooses.

use std::sync::Arc;

use fixtures::{Answer as Reply, Service};
use parking_lot::Mutex;
use serde_json::json;

use super::*;

const INDEX: &str = "application/vnd.oci.image.index.v1+json";

fn digest(digit: char) -> String {
    format!("sha256:{}", String::from(digit).repeat(64))
}

fn response(code: u16, headers: &[(&'static str, &str)], body: &str) -> Reply {
    let headers = headers.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
    Reply { code, headers, body: body.into() }
}

fn found(digit: char) -> Reply {
    response(200, &[("docker-content-digest", &digest(digit))], "")
}

fn challenge(host: &str) -> Reply {
    response(401, &[("www-authenticate", &format!(r#"Bearer realm="http://{host}/token""#))], "")
}

fn login(password: &str) -> Login {
    Login { username: "ada".into(), password: password.into(), ..Login::default() }
}

struct Registry {
    host: String,
    /// The method, the path and the header `Authorization` of each.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Registry {
    /// `answer` gets the request as it is recorded, and the registry's host.
    fn start(answer: impl FnMut(&str, &str) -> Reply + Send + 'static) -> Registry {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let recorded = requests.clone();
        let answer = Mutex::new(answer);

        let service = Service::outside(move |request| {
            let header = |name: &str| request.headers.get(name).map_or("", |value| value.to_str().unwrap());
            let line = format!("{} {} {}", request.method, request.path, header("authorization"));
            recorded.lock().push(line.clone());
            answer.lock()(&line, header("host"))
        });
        Registry { host: service.address.to_string(), requests }
    }

    /// Answers with `then` to those who have its `token`, which it gives to everybody.
    fn with_token(token: &'static str, then: impl Fn(&str) -> Reply + Send + 'static) -> Registry {
        Registry::start(move |request, host| match request.split(' ').collect::<Vec<_>>()[..] {
            [_, path, ..] if path.starts_with("/token") => Reply::json(&json!({"token": token})),
            [_, path, "Bearer", given] if given == token => then(path),
            _ => challenge(host),
        })
    }

    fn has_seen(&self, text: &str) -> bool {
        self.requests.lock().iter().any(|request| request.contains(text))
    }

    /// For each of so many tags, whether the running image is outdated.
    async fn ask(&self, tags: usize, running: char, logins: &[Login]) -> Vec<Result<bool, String>> {
        let query = |number: usize| {
            let tag = Tag { registry: self.host.clone(), repository: "app".into(), tag: number.to_string() };
            let running = Running { digest: digest(running), architecture: Some("amd64".into()) };
            (
                tag,
                Query {
                    logins: [("home".to_owned(), logins.to_vec())].into(),
                    running: [running].into(),
                    labelled: ['a', 'b'].map(digest).into(),
                },
            )
        };

        let answers = ask(&NodeSettings::default(), &(0..tags).map(query).collect()).await;
        answers.into_values().map(|answer| answer.map(|answer| !answer.outdated.is_empty())).collect()
    }

    /// The query about a tag of `app`, of which the image b runs.
    fn query(&self, tag: &str, logins: &[Login]) -> (Tag, Query) {
        let tag = Tag { registry: self.host.clone(), repository: "app".into(), tag: tag.into() };
        let running = [Running { digest: digest('b'), architecture: None }].into();
        let logins = [("home".to_owned(), logins.to_vec())].into();
        (tag, Query { logins, running, labelled: BTreeSet::new() })
    }

    async fn list(&self, logins: &[Login]) -> TagList {
        let queries = ["1", "2", "latest"].map(|tag| self.query(tag, logins)).into();
        let (_, list) = list_tags(&NodeSettings::default(), &queries).await.pop_first().unwrap();
        Arc::into_inner(list).unwrap()
    }
}

#[tokio::test]
async fn a_tag_that_has_not_moved_costs_one_head_request() {
    let registry = Registry::start(|_, _| found('a'));

    assert_eq!(registry.ask(1, 'a', &[]).await, [Ok(false)]);
    assert_eq!(registry.requests.lock().len(), 1);

    assert_eq!(registry.ask(1, 'b', &[]).await, [Ok(true)]);
    assert!(registry.requests.lock().iter().all(|request| request.starts_with("HEAD ")));
}

#[tokio::test]
async fn only_another_image_for_the_nodes_platform_is_an_update() {
    // The tag points to the index a. The index b differs only for arm64, and c for amd64.
    let registry = Registry::start(|request, _| {
        let asks_for = |digit| request.contains(&digest(digit));
        let (index, amd64, arm64) = match () {
            () if asks_for('1') => return found('1'),
            () if asks_for('d') => return response(404, &[], ""),
            () if asks_for('b') => ('b', '1', '3'),
            () if asks_for('c') => ('c', '4', '2'),
            () => ('a', '1', '2'),
        };
        let entry =
            |digit, name| json!({"digest": digest(digit), "platform": {"os": "linux", "architecture": name}});
        let body = json!({"manifests": [entry(amd64, "amd64"), entry(arm64, "arm64")]}).to_string();
        response(200, &[("content-type", INDEX), ("docker-content-digest", &digest(index))], &body)
    });

    for (running, is_outdated) in [('1', false), ('b', false), ('c', true), ('d', true)] {
        assert_eq!(registry.ask(1, running, &[]).await, [Ok(is_outdated)], "{running}");
    }
}

#[tokio::test]
async fn each_login_is_tried_at_the_token_service() {
    let registry =
        Registry::start(|request, host| match request.starts_with("GET /token?scope=repository") {
            true if request.contains("Basic YWRhOnJpZ2h0") => response(200, &[], r#"{"token": "granted"}"#),
            false if request.contains("Bearer granted") => found('a'),
            _ => challenge(host),
        });
    let logins = ["wrong", "right"].map(login);

    assert_eq!(registry.ask(1, 'a', &logins).await, [Ok(false)]);
    assert!(registry.ask(1, 'a', &logins[..1]).await.remove(0).unwrap_err().contains("refuses the login"));
}

#[tokio::test]
async fn a_short_pause_is_kept_and_a_long_one_ends_the_requests() {
    let mut answers = [response(429, &[("retry-after", "1")], ""), found('a')].into_iter();
    let patient = Registry::start(move |_, _| answers.next().unwrap());
    let began = std::time::Instant::now();
    assert_eq!(patient.ask(1, 'a', &[]).await, [Ok(false)]);
    assert!(began.elapsed().as_secs() >= 1);

    let exhausted = Registry::start(|_, _| response(429, &[("retry-after", "3600")], ""));
    for answer in exhausted.ask(20, 'a', &[]).await {
        let error = answer.unwrap_err();
        assert!(error.contains("try again in 60 min"), "{error}");
    }
    assert!(exhausted.requests.lock().len() <= TAGS_AT_ONCE);
}

#[tokio::test]
async fn one_refusal_without_a_pause_leaves_no_image_unchecked() {
    let mut refusal = Some(response(429, &[], ""));
    let registry = Registry::start(move |_, _| refusal.take().unwrap_or_else(|| found('a')));

    let tags = TAGS_AT_ONCE + 1;
    assert_eq!(registry.ask(tags, 'a', &[]).await, vec![Ok(false); tags]);
}

#[tokio::test]
async fn a_request_is_repeated_after_408_and_made_with_get_after_405() {
    let mut timeout = Some(response(408, &[], ""));
    let registry = Registry::start(move |request, _| {
        timeout
            .take()
            .unwrap_or_else(|| if request.starts_with("HEAD ") { response(405, &[], "") } else { found('a') })
    });

    assert_eq!(registry.ask(1, 'b', &[]).await, [Ok(true)]);
}

#[tokio::test]
async fn each_host_of_a_redirect_gets_only_its_own_token_and_only_the_first_a_login() {
    let target = Registry::with_token("of-target", |_| found('a'));
    let host = target.host.clone();
    let vanity = Registry::with_token("of-vanity", move |path| {
        response(307, &[("location", &format!("http://{host}{path}"))], "")
    });

    assert_eq!(vanity.ask(1, 'b', &[login("right")]).await, [Ok(true)]);
    assert!(vanity.has_seen("Basic") && !vanity.has_seen("of-target"));
    assert!(!target.has_seen("Basic") && !target.has_seen("of-vanity"));
}

#[tokio::test]
async fn a_redirect_to_a_host_that_demands_a_login_is_named() {
    let target = Registry::start(|_, host| challenge(host));
    let location = format!("http://{}/v2/app/manifests/0", target.host);
    let vanity = Registry::start(move |_, _| response(307, &[("location", &location)], ""));

    let error = vanity.ask(1, 'a', &[login("right")]).await.remove(0).unwrap_err();
    assert!(error.contains(&format!("redirects to http://{}", target.host)), "{error}");
    assert!(!target.has_seen("Basic"));
}

fn page(tag: &str, next: &str) -> Reply {
    response(200, &[("link", &format!(r#"<{next}>; rel="next""#))], &json!({"tags": [tag]}).to_string())
}

#[tokio::test]
async fn the_pages_of_tags_are_followed_with_the_token_of_the_first() {
    let registry = Registry::with_token("granted", |path| match path.split_once("last=") {
        None => page("1", "/v2/app/tags/list?last=1"),
        Some((_, "1")) => page("2", "list?last=2"),
        Some(_) => Reply::json(&json!({"tags": null})),
    });

    let list = registry.list(&[]).await;
    assert_eq!((list.tags.join(" "), list.problem), ("1 2".to_owned(), None));
}

#[tokio::test]
async fn a_namespace_gets_only_the_tags_that_its_own_logins_open() {
    let registry = Registry::start(|request, host| match request.starts_with("GET /token") {
        true if request.contains("Basic YWRhOnJpZ2h0") => response(200, &[], r#"{"token": "granted"}"#),
        false if request.contains("Bearer granted") => Reply::json(&json!({"tags": ["2"]})),
        _ => challenge(host),
    });
    let (tag, mut query) = registry.query("1", &[login("right")]);
    query.logins.insert("shop".into(), vec![login("right")]);
    query.logins.insert("tenant".into(), Vec::new());

    let lists = list_tags(&NodeSettings::default(), &[(tag, query)].into()).await;

    let seen: Vec<_> = lists.iter().map(|(key, list)| (key.namespace.as_str(), list.tags.len())).collect();
    assert_eq!(seen, [("home", 1), ("shop", 1), ("tenant", 0)]);
    assert_eq!(registry.requests.lock().iter().filter(|line| line.contains("Bearer granted")).count(), 1);
}

#[tokio::test]
async fn a_list_that_is_cut_keeps_its_tags_and_says_why() {
    let other = Registry::start(|_, _| page("9", "/"));
    let foreign = format!("http://{}/v2/app/tags/list", other.host);

    for (next, tags, problem) in [
        ("/again".to_owned(), tags::PAGES_MAX, "the list is too long"),
        ("/missing".to_owned(), 1, "404"),
        ("/garbage".to_owned(), 1, "no list of tags"),
        (foreign, 1, "another host"),
    ] {
        let registry = Registry::with_token("granted", move |path| match path {
            "/missing" => response(404, &[], ""),
            "/garbage" => Reply::json(&json!({})),
            _ => page("1", &next),
        });

        let list = registry.list(&[login("right")]).await;
        assert_eq!(list.tags.len(), tags, "{problem}");
        assert!(list.problem.as_ref().is_some_and(|text| text.contains(problem)), "{:?}", list.problem);
    }
    assert!(other.requests.lock().is_empty());
}

#[tokio::test]
async fn a_registry_that_never_answers_delays_no_other() {
    // Its name sorts first, and it has enough tags to fill a shared queue.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (asked, was_asked) = tokio::sync::oneshot::channel();
    let mut asked = Some(asked);
    let working = Registry::start(move |_, _| {
        asked.take().map(|asked| asked.send(()));
        found('b')
    });

    let mut queries: BTreeMap<Tag, Query> = BTreeMap::new();
    for number in 0..=2 * TAGS_AT_ONCE {
        let (mut tag, query) = working.query(&number.to_string(), &[]);
        tag.registry = match number {
            0 => working.host.replace("127.0.0.1", "localhost"),
            _ => silent.local_addr().unwrap().to_string(),
        };
        queries.insert(tag, query);
    }

    let settings = NodeSettings::default();
    tokio::select! {
        _ = ask(&settings, &queries) => panic!("the silent registry has answered"),
        outcome = tokio::time::timeout(Duration::from_secs(15), was_asked) => outcome.unwrap().unwrap(),
    }
}

#[tokio::test]
async fn the_versions_of_a_moved_tag_come_from_the_index_or_else_from_the_configuration() {
    // The tag points to the index a, whose image is annotated. The image b has the configuration c.
    let version = |text: &str| json!({"org.opencontainers.image.version": text});
    let registry = Registry::start(move |request, _| {
        if request.contains(&digest('b')) {
            return Reply::json(&json!({"config": {"digest": digest('c')}}));
        }
        if request.contains(&format!("/blobs/{}", digest('c'))) {
            return Reply::json(&json!({"config": {"Labels": version("1.0")}}));
        }
        let index = json!({"manifests": [{"digest": digest('1'), "annotations": version("1.1")}]});
        response(200, &[("content-type", INDEX), ("docker-content-digest", &digest('a'))], &index.to_string())
    });

    let answers = ask(&NodeSettings::default(), &[registry.query("1", &[])].into()).await;

    let labels = application::image_version::Labels(answers.into_values().next().unwrap().unwrap().labels);
    assert_eq!(['b', 'a'].map(|digit| labels.version(&digest(digit))), [Some("1.0"), Some("1.1")]);
    assert!(!registry.has_seen(&digest('1')));
}

use super::*;

const CLUSTER: ClusterId = ClusterId::new(7);

/// A node that requires authentication, with a secret that was created at this time.
fn node(created_ms: u64) -> Dialback {
    let secret = PeerSecret { created_ms, key: [created_ms as u8; 32] };
    Dialback::new(CLUSTER, Some(secret), watch::Sender::new(LogIndex::new(3)))
}

/// One connection to a node's peer port.
struct Connection {
    responder: Dialback,
    extensions: Extensions,
}

impl Connection {
    fn open(responder: &Dialback) -> Self {
        let mut extensions = Extensions::new();
        extensions.insert(Credentials::default());
        Self { responder: responder.clone(), extensions }
    }

    /// Runs the whole exchange, as [`Dialback::authenticate`] does.
    async fn dial(caller: &Dialback, responder: &Dialback) -> Self {
        let connection = Self::open(responder);
        let proof = caller.answer(&connection.challenge().await).unwrap();
        if let Some(secret) = connection.prove(proof).await.unwrap().secret {
            caller.keep_older(&secret);
        }
        connection
    }

    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(Default::default(), self.extensions.clone(), message)
    }

    async fn challenge(&self) -> v1::ChallengeResponse {
        self.responder.challenge(self.request(v1::ChallengeRequest {})).await.unwrap().into_inner()
    }

    async fn prove(&self, proof: v1::ProveRequest) -> Result<v1::ProveResponse, Status> {
        self.responder.prove(self.request(proof)).await.map(Response::into_inner)
    }

    fn is_accepted(&self) -> bool {
        self.responder.caller(&self.extensions).check().is_ok()
    }
}

fn created_ms(node: &Dialback) -> u64 {
    node.secret().borrow().created_ms
}

#[tokio::test]
async fn a_caller_becomes_a_member_when_it_is_dialed_back_and_both_keep_the_older_secret() {
    for (first, second) in [(node(1), node(2)), (node(2), node(1))] {
        let before = (created_ms(&first), created_ms(&second));
        let early = Connection::dial(&first, &second).await;
        assert!(!early.is_accepted());
        assert_eq!((created_ms(&first), created_ms(&second)), before);

        assert!(Connection::dial(&second, &first).await.is_accepted());
        assert!(early.is_accepted());
        assert_eq!((created_ms(&first), created_ms(&second)), (1, 1));
    }
}

#[tokio::test]
async fn a_proof_holds_no_secret_and_counts_only_on_its_own_connection() {
    let responder = node(1);
    let own = Connection::open(&responder);
    let proof = node(1).answer(&own.challenge().await).unwrap();
    assert!(proof.secret.is_none() && proof.ticket.is_empty());

    let other = Connection::open(&responder);
    other.prove(proof.clone()).await.unwrap_err();
    other.challenge().await;
    other.prove(proof.clone()).await.unwrap();
    assert!(!other.is_accepted());

    // The responder takes an older secret before the proof arrives.
    responder.keep_older(&secret_to_wire(&node(0).secret().borrow()));
    own.prove(proof).await.unwrap();
    assert!(own.is_accepted());
}

#[tokio::test]
async fn a_node_learns_of_the_requirement_from_its_own_cluster_only() {
    let challenge = Connection::open(&node(1)).challenge().await;
    for (cluster, is_own) in [(CLUSTER, true), (ClusterId::new(8), false)] {
        let lagging = Dialback::new(cluster, None, watch::Sender::default());
        assert!(Connection::open(&lagging).is_accepted());
        assert_eq!(lagging.answer(&challenge).is_some(), is_own);
        assert_eq!(Connection::open(&lagging).is_accepted(), !is_own);
    }
}

#[test]
fn a_node_requires_a_proof_from_its_start_if_it_has_recorded_that_or_offers_a_first_state() {
    let open = Meta::new("n1", 1);
    let protected = Meta { auth_required_at: LogIndex::new(3), ..open.clone() };
    assert!(Connection::open(&Dialback::open(&open, watch::Sender::default())).is_accepted());
    assert!(!Connection::open(&Dialback::open(&protected, watch::Sender::default())).is_accepted());
    assert!(!Connection::open(&Dialback::for_first_state(&open)).is_accepted());
}

// Uses the generated Go client. The arguments are a node's URL and a key prefix.
package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"reflect"
	"slices"

	sloop "github.com/GIT_USER_ID/GIT_REPO_ID"
)

var (
	ctx    = context.WithValue(context.Background(), sloop.ContextAccessToken, os.Getenv("SLOOP_TOKEN"))
	config = &sloop.Configuration{Servers: sloop.ServerConfigurations{{URL: os.Args[1]}}}
	client = sloop.NewAPIClient(config)
	keys   = client.KeysAPI
	prefix = os.Args[2]
	hi     = *sloop.NewWriteRequest("aGk=")
)

func must[T any](value T, _ *http.Response, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// failure returns the decoded body of an error response.
func failure(_ any, _ *http.Response, err error) any {
	var rejected *sloop.GenericOpenAPIError
	if !errors.As(err, &rejected) {
		panic(fmt.Sprint("expected an error response, but got ", err))
	}
	return rejected.Model()
}

func equal[T any](actual, expected T) {
	if !reflect.DeepEqual(actual, expected) {
		panic(fmt.Sprintf("expected %v, but got %v", expected, actual))
	}
}

func values() {
	key := prefix + "value"
	written := must(keys.Put(ctx, key).WriteRequest(hi).W("3").XSloopTtl("1h").Execute())
	read := must(keys.Get(ctx, key).Quorum("3").Execute())
	equal(read.GetValueBase64(), "aGk=")
	equal(read.Level.Quorum, 3)
	equal(read.Siblings[0].GetExpiresAtMillis(), written.LwwMillis+3_600_000)
	equal(must(keys.Get(ctx, key).StaleMs("any").Execute()).Found, true)

	sibling := sloop.NewWriteRequest("AP8=")
	sibling.SetContext("none")
	must(keys.Put(ctx, key).WriteRequest(*sibling).Execute())
	equal(len(must(keys.Get(ctx, key).Execute()).Siblings), 2)
	first := sloop.NewDeleteRequest()
	first.SetContext(read.Context)
	must(keys.Delete(ctx, key).DeleteRequest(*first).Execute())
	equal(must(keys.Get(ctx, key).Execute()).GetValueBase64(), "AP8=")
	must(keys.Delete(ctx, key).Execute())
	equal(failure(keys.Get(ctx, key).Execute()).(sloop.AbsentResponse).Found, false)
	equal(*failure(keys.Get(ctx, key).Quorum("9").Execute()).(sloop.Error).Asked, 9)
}

func fields() {
	key := prefix + "cart"
	patch := sloop.PatchRequest{Set: map[string]string{"apples": "2"}, Add: map[string]int64{"n": 1 << 40}}
	must(keys.Patch(ctx, key).PatchRequest(patch).Execute())
	renewed := must(keys.Patch(ctx, key).XSloopTtl("1h").Execute())
	cart := must(keys.Get(ctx, key).Execute())
	equal(cart.GetFields(), patch.Set)
	equal(cart.GetCounters(), patch.Add)
	equal(cart.GetFieldsExpireAtMillis(), renewed.GetExpiresAtMillis())
}

func conditions() {
	key := "=" + prefix + "lock"
	acquire := keys.Put(ctx, key).WriteRequest(hi).IfNoneMatch("*")
	revision := must(acquire.Execute()).GetRevision()
	equal(*failure(acquire.Execute()).(sloop.Error).Revision, revision)
	equal(*failure(keys.Delete(ctx, key).IfMatch(`"1"`).Execute()).(sloop.Error).Revision, revision)
	must(keys.Delete(ctx, key).IfMatch(fmt.Sprintf(`"%d"`, revision)).Execute())
	add := keys.Edit(ctx, key).Add(-1 << 40).IdempotencyKey("once")
	must(add.Execute())
	equal(must(add.Execute()).GetSum(), -1<<40)
}

func manyKeys() {
	under := prefix + "many/"
	cursor := must(keys.Changes(ctx).Prefix(under).Cursor("now").Execute()).Cursor
	names := []string{under + "a", under + "b"}
	for _, name := range names {
		must(keys.Put(ctx, name).WriteRequest(hi).Execute())
	}

	var listed, changed []string
	for list := keys.List(ctx).Prefix(under).Limit(1).Quorum("2"); ; {
		page := must(list.Execute())
		for _, key := range page.Keys {
			listed = append(listed, key.Key)
		}
		if page.Next.Get() == nil {
			break
		}
		list = list.Cursor(page.GetNext())
	}
	equal(slices.Sorted(slices.Values(listed)), names)
	for step, caughtUp := "start", false; !caughtUp; step = "continue" {
		page := must(keys.Changes(ctx).Prefix(under).Cursor(cursor).CatchUp(step).Execute())
		for _, key := range page.Keys {
			changed = append(changed, key.Key)
		}
		cursor, caughtUp = page.Cursor, page.GetCaughtUp()
	}
	equal(slices.Compact(slices.Sorted(slices.Values(changed))), names)

	absent := sloop.NewKeyObject()
	absent.SetKeyBase64("/w==")
	batch := keys.BatchGet(ctx).BatchGetRequest(sloop.BatchGetRequest{
		Keys: []sloop.BatchKey{{String: &names[0]}, {KeyObject: absent}},
	})
	results := must(batch.Execute()).Results
	equal(results[0].GetValueBase64(), "aGk=")
	equal(*results[1].Found, false)
	equal(must(batch.Quorum("9").Execute()).Results[0].GetStatus(), 400)
}

// administration checks that the responses can be decoded.
func administration() {
	cluster, node, key := client.ClusterAPI, client.NodeAPI, prefix+"cart"
	equal(*must(cluster.Cluster(ctx).Execute()).Layout.R.Int32, 2)
	local := sloop.NewReplicasRequest(3)
	local.SetReadQuorum(sloop.LocalQuorumAsQuorum(sloop.LOCAL.Ptr()))
	equal(*must(cluster.Replicas(ctx).ReplicasRequest(*local).Execute()).ReadQuorum.LocalQuorum, sloop.LOCAL)
	must(cluster.Weight(ctx).WeightRequest(*sloop.NewWeightRequest("n1", 2)).Execute())
	must(cluster.Clear(ctx).Execute())
	must(cluster.Scrub(ctx).Execute())
	must(cluster.Overview(ctx).Execute())
	must(cluster.NodeStats(ctx).Since(0).Execute())
	must(cluster.Layout(ctx).Execute())
	must(cluster.Transfers(ctx).Execute())
	must(cluster.Repairs(ctx).Execute())
	must(cluster.Hotspots(ctx).Execute())
	must(cluster.NodeConnections(ctx).Execute())
	must(cluster.Ring(ctx, key).Execute())
	must(cluster.Copies(ctx, key).Execute())
	must(keys.Siblings(ctx, key).Execute())
	must(node.Info(ctx).Execute())
	must(node.Live(ctx).Execute())
	must(node.Metrics(ctx).Execute())
	must(node.MerkleSnapshot(ctx).StartToken(0).EndToken(1 << 40).Execute())
}

func main() {
	values()
	fields()
	conditions()
	manyKeys()
	administration()
}

package quorate

// Runs the rows of clients/conformance/policies.txt. Each section has a method that records its result.

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "quorate/internal/proto"
)

var policySections = map[string]func(*policyRow) error{
	"[levels]":       (*policyRow).levels,
	"[durations]":    (*policyRow).durations,
	"[options]":      (*policyRow).options,
	"[endpoints]":    (*policyRow).endpoints,
	"[request IDs]":  (*policyRow).requestIDs,
	"[timestamps]":   (*policyRow).timestamps,
	"[retries]":      (*policyRow).retries,
	"[retry budget]": (*policyRow).retryBudget,
	"[routing]":      (*policyRow).routing,
	"[refreshes]":    (*policyRow).refreshes,
}

const policyClusterTimeMicros int64 = 4e15

var noResponse = map[string]*failure{
	"lost":     {problem: "reset", isSent: true},
	"not_sent": {problem: "refused"},
	"timeout":  {problem: "late", isSent: true, isTimeout: true},
	"frozen":   {problem: "silent", isSent: true, isTimeout: true, isFrozen: true},
	"overdue":  {problem: "overdue", isSent: true, isTimeout: true, isStalled: true},
}

var policyRequests = map[string]proto.Message{
	"renew":  &pb.LeaseKeepAliveRequest{},
	"grant":  &pb.LeaseGrantRequest{},
	"revoke": &pb.LeaseRevokeRequest{},
	"lock":   &pb.CompareAndSetRequest{Lease: 1},
	"cas":    &pb.CompareAndSetRequest{},
	"":       &pb.PutRequest{},
}

type policyRow struct {
	t       *testing.T
	columns []string
	found   []string
	clients []uint64
}

func (p *policyRow) record(values ...any) {
	p.found = append(p.found, strings.Fields(words(values...))...)
}

func (p *policyRow) number(text string) int {
	number, err := strconv.Atoi(text)
	must(p.t, err)
	return number
}

func (p *policyRow) millis(text string) time.Duration {
	return time.Duration(p.number(text)) * time.Millisecond
}

func (p *policyRow) ordinal(client uint64) int {
	if !slices.Contains(p.clients, client) {
		p.clients = append(p.clients, client)
	}
	return slices.Index(p.clients, client) + 1
}

func steps(script string) (steps [][]string) {
	for step := range strings.SplitSeq(script, ",") {
		steps = append(steps, strings.Fields(step))
	}
	return steps
}

func (p *policyRow) levels() error {
	rungs, err := parseLadder(p.columns[0])
	for _, rung := range rungs {
		p.record(strings.TrimSuffix(fmt.Sprint(levelText(rung), "@", rung.BudgetMs), "@0"))
	}
	return err
}

func (p *policyRow) durations() error {
	duration, err := parseDuration(p.columns[0], "timeout")
	if err == nil {
		p.record(duration.Milliseconds())
	}
	return err
}

func (p *policyRow) options() error {
	var named struct {
		Endpoints   []string
		Keyspace    string
		Timeout     float64
		AccessToken string `json:"access_token"`
		CertsDir    string `json:"certs_dir"`
	}
	must(p.t, json.Unmarshal([]byte(p.columns[0]), &named))
	for variable := range strings.SplitSeq(p.columns[1], "; ") {
		name, value, _ := strings.Cut(variable, "=")
		p.t.Setenv("QUORATE_"+name, value)
	}
	client, err := Connect(Options{
		Endpoints: named.Endpoints, Keyspace: named.Keyspace, AccessToken: named.AccessToken, CertsDir: named.CertsDir,
		Timeout: time.Duration(named.Timeout * float64(time.Millisecond)),
	})
	if err != nil {
		return err
	}
	defer client.Close()
	p.record(strings.Join(client.link.shared.endpoints.addresses, " "), client.keyspace, client.link.timeout.Milliseconds())
	if token := client.link.accessToken.get(); token != "" {
		p.record("Bearer", token)
	}
	return nil
}

func (p *policyRow) endpoints() error {
	e := newEndpoints(make([]string, 3))
	for _, step := range steps(p.columns[0]) {
		switch step[0] {
		case "next":
			visited := map[int]bool{}
			for _, index := range step[1:] {
				visited[p.number(index)] = true
			}
			p.record(e.pick(visited))
		case "home":
			p.record(e.pickSticky(nil))
		case "sleep":
			time.Sleep(p.millis(step[1]))
		default:
			map[string]func(int){"fail": e.markFailed, "recover": e.markHealthy}[step[0]](p.number(step[1]))
		}
	}
	return nil
}

func (p *policyRow) requestIDs() error {
	var ids identity
	var inFlight []RequestID
	for _, step := range steps(p.columns[0]) {
		count := p.number(step[1])
		if step[0] == "finish" {
			for _, id := range slices.Backward(inFlight[:count]) {
				ids.finish(id)
			}
			inFlight = inFlight[count:]
			continue
		}
		var last RequestID
		for range count {
			if last = ids.allocate(); step[0] == "write" {
				ids.finish(last)
			} else {
				inFlight = append(inFlight, last)
			}
		}
		p.record(fmt.Sprint(p.ordinal(last.Client), ":", last.Sequence))
	}
	return nil
}

func (p *policyRow) timestamps() error {
	var ids identity
	for revision := range strings.FieldsSeq(p.columns[0]) {
		ids.observe(uint64(p.number(revision)))
	}
	p.record(ids.allocate().FirstTried)
	return nil
}

func (p *policyRow) retries() error {
	shared := &sharedState{endpoints: newEndpoints(make([]string, p.number(p.columns[0])))}
	put, err := newRetryState(shared, &pb.PutRequest{Key: []byte("k")}, time.Now().Add(5*time.Second), RequestID{})
	must(p.t, err)
	for _, step := range steps(p.columns[1] + ", end") {
		if step[0] == "sleep" {
			time.Sleep(p.millis(step[1]))
			continue
		}
		if step[0] == "late" {
			if err := put.failedLate(readFailure(reject(step[1], Effect(step[2])), true), len(step) > 3); err != nil {
				return err
			}
			continue
		}
		index, timeout, err := put.begin()
		if err != nil {
			return err
		}
		id := put.request.(*pb.PutRequest).RequestId
		records := map[string]any{
			"clocks": strings.TrimPrefix(id.Clock.String(), "CLIENT_CLOCK_"), "ages": id.GetRetryAgeUs() / 1000,
			"endpoints": index, "timeouts": timeout.Milliseconds(),
			"clients": p.ordinal(put.requestID.Client), "sequences": put.requestID.Sequence,
		}
		records["times"] = "local"
		if millis := (int64(id.FirstTried) - policyClusterTimeMicros) / 1000; millis > -5000 {
			records["times"] = millis
		}
		p.record(cmp.Or(records[p.columns[2]], ""))
		if step[0] == "end" {
			break
		}
		last := noResponse[step[0]]
		if step[0] == "CLOCK_SKEW" {
			last = readFailure(clockSkew(policyClusterTimeMicros), true)
		} else if last == nil {
			last = readFailure(reject(step[0], Effect(step[1])), true)
		}
		if len(step) > 2 {
			last.retryAfter = p.millis(step[2])
		}
		if delay, err := put.failed(last, kept{}); err != nil {
			return err
		} else if p.columns[2] == "delays" {
			p.record(delay.Milliseconds())
		}
	}
	return nil
}

func (p *policyRow) retryBudget() error {
	budget, deadlines := newRetryBudget(2), map[*retryGate]time.Time{}
	var sent, failed []*retryGate
	var last kept
	send := func(kind string) *retryGate {
		gate := newRetryGate(budget, policyRequests[kind])
		gate.begin(0, time.Second, time.Now())
		deadlines[&gate] = time.Now().Add(5 * time.Second)
		return &gate
	}
	delay := func(gate *retryGate) time.Duration { return gate.delay(time.Until(deadlines[gate]), time.Now()) }
	for _, step := range steps(p.columns[0]) {
		step = append(step, "", "")
		switch first, second := step[1], step[2]; step[0] {
		case "sleep":
			time.Sleep(p.millis(first))
		case "send":
			for range p.number(first) {
				sent = append(sent, send(second))
			}
		case "respond":
			budget.noteResponse(p.number(first), time.Now())
		case "serve":
			rungs, err := parseLadder(cmp.Or(second, "linearizable"))
			must(p.t, err)
			for range p.number(first) {
				send("").succeeded(&pb.Receipt{Level: rungs[0]}, time.Now())
			}
		case "succeed":
			for _, gate := range sent {
				gate.succeeded(nil, time.Now())
			}
			sent = nil
		case "fail":
			failure := cmp.Or(noResponse[first], readFailure(reject(first, EffectNone), true))
			for _, gate := range sent {
				last = gate.failed(failure, second != "last", time.Now())
			}
			sent, failed = nil, append(failed, sent...)
		case "retry":
			var waiting []*retryGate
			for _, gate := range failed {
				if delay(gate) > 0 {
					waiting = append(waiting, gate)
				} else {
					gate.begin(0, time.Second, time.Now())
					sent = append(sent, gate)
				}
			}
			p.record(len(failed) - len(waiting))
			failed = waiting
		case "delay":
			p.record(delay(failed[0]).Milliseconds())
		case "kept":
			p.record(map[kept]string{{true, true}: "route connection", {false, true}: "connection", {}: "nothing"}[last])
		default:
			p.t.Fatalf("unknown step %q", step[0])
		}
	}
	return nil
}

func (p *policyRow) routing() error {
	r, e := &router{}, newEndpoints(make([]string, 4))
	pick := func(ladder string) destination {
		rungs, err := parseLadder(ladder)
		must(p.t, err)
		return r.pick(e, &pb.GetRequest{Key: []byte("m"), Consistency: &pb.Consistency{Rungs: rungs}}, false, nil)
	}
	serve := func(d destination, node int) {
		r.succeeded(e, d, &pb.Receipt{Range: 7, Node: uint64(node), Role: pb.Role_ROLE_PRIMARY, DistanceUs: 1}, time.Now())
	}
	serve(pick("eventual:one"), 1)
	for i, region := range []string{p.columns[0], p.columns[0], p.columns[0], "far"} {
		node := &pb.NodeStatus{Id: uint64(i + 1), Region: region, Zone: []string{"a", "a", "b", "a"}[i]}
		r.recordStatus(i, &pb.StatusResponse{Nodes: []*pb.NodeStatus{node}, AnsweredBy: node.Id})
	}
	var ranges []*pb.RangeStatus
	for item := range strings.FieldsSeq(p.columns[1]) {
		parts := strings.Split(item, "/")
		id, leader := uint64(p.number(parts[0])), uint64(p.number(parts[2]))
		ranges = append(ranges, &pb.RangeStatus{Id: id, Start: []byte(parts[1]), Leader: leader})
	}
	r.recordRanges("default", ranges, nil)
	for _, nodes := range steps(p.columns[2]) {
		var reads []destination
		for range nodes {
			reads = append(reads, pick("eventual:one"))
		}
		for i, node := range nodes {
			if node == "lost" {
				r.failed(reads[i], true)
			} else {
				serve(reads[i], p.number(node))
			}
		}
	}
	p.record(pick(p.columns[3]).index)
	for i := range e.addresses {
		if !r.isIdentified(i) {
			p.record("forgot", i)
		}
	}
	return nil
}

func (p *policyRow) refreshes() error {
	var keyspace keyspaceRoutes
	for second := range p.number(p.columns[0]) {
		for range p.number(p.columns[1]) {
			if keyspace.recordMiss(time.Unix(int64(second), 0)) {
				p.record(second)
			}
		}
	}
	return nil
}

func (p *policyRow) matches(found, expected string) bool {
	if low, high, isRange := strings.Cut(expected, ".."); isRange {
		return p.number(low) <= p.number(found) && p.number(found) <= p.number(high)
	}
	return found == expected
}

func checkPolicy(t *testing.T, section, row string) {
	p := &policyRow{t: t}
	for column := range strings.SplitSeq(row, "|") {
		p.columns = append(p.columns, strings.TrimSpace(column))
	}
	if err := policySections[section](p); err != nil {
		equal(t, errors.Is(err, ErrClosed), false)
		if e := failed(t, err); e.Reason == "FIELD_INVALID" && e.Effect == EffectNone {
			p.record("invalid", e.Metadata["field"])
		} else {
			p.record(cmp.Or(e.Reason, "NO_ANSWER"), e.Effect, "after", e.Attempts)
		}
	}
	if !slices.EqualFunc(p.found, strings.Fields(p.columns[len(p.columns)-1]), p.matches) {
		t.Fatalf("%s: found %v", row, p.found)
	}
}

func TestPolicies(t *testing.T) {
	t.Setenv("HOME", t.TempDir()) // Hides the saved contexts.
	t.Setenv("QUORATE_ENDPOINTS", "")
	table, err := os.ReadFile("../conformance/policies.txt")
	must(t, err)
	section, hasRows := "", map[string]bool{}
	for line := range strings.Lines(string(table)) {
		if line = strings.TrimSpace(line); strings.HasPrefix(line, "[") {
			section = line
		} else if line != "" && line[0] != '#' {
			hasRows[section] = true
			t.Run(section, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { checkPolicy(t, section, line) })
			})
		}
	}
	if len(hasRows) != len(policySections) {
		t.Errorf("a section is empty or missing; found %v", hasRows)
	}
}

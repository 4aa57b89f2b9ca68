// The load: a fixed number of asynchronous requests in flight, each to a random group that this
// node leads. Operations are counted as in benches/src/bin/bench/inside/drive.rs.
//
// A group answers in order, so one goroutine per group waits for its oldest request and submits
// the next one. This costs less than a goroutine per request.

package main

import (
	"encoding/binary"
	"fmt"
	"log"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/client"
	"golang.org/x/sys/unix"
)

const (
	requestTimeout = 10 * time.Second
	// Pause after a failed request, so that refusals do not become the load.
	errorPause = 5 * time.Millisecond
)

type run struct {
	Work     string `json:"work"`
	InFlight int    `json:"in_flight"`
	StartNs  int64  `json:"start_ns"`
	EndNs    int64  `json:"end_ns"`
}

type tally struct {
	Ops       int64       `json:"ops"`
	Errors    int64       `json:"errors"`
	Error     string      `json:"error,omitempty"`
	LatencyUs [][2]int64  `json:"latency_us"`
	Led       [2][]uint64 `json:"led"`
}

type request struct {
	state   *dragonboat.RequestState
	refusal error
	beganNs int64
}

// group is a group that this node leads. Only its goroutine writes the counts.
type group struct {
	user      dragonboat.INodeUser
	session   *client.Session
	pending   chan request
	latencyUs map[int64]int64
	errors    int64
	lastError error
}

type load struct {
	run
	groups       []*group
	keysPerGroup uint64
	inFlight     sync.WaitGroup
}

// bootClock reads CLOCK_BOOTTIME in nanoseconds, without a system call for each reading.
var bootClock = func() func() int64 {
	var boot unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &boot); err != nil {
		log.Fatal(err)
	}
	then := time.Now()
	return func() int64 { return boot.Nano() + int64(time.Since(then)) }
}()

func runLoad(node *node, keys uint64, run run) tally {
	led := node.led()
	l := &load{run: run, keysPerGroup: keys / node.groups}
	for _, id := range led {
		user, err := node.host.GetNodeUser(id)
		if err != nil {
			log.Fatal(err)
		}
		l.groups = append(l.groups, &group{
			user:      user,
			session:   node.host.GetNoOPSession(id),
			pending:   make(chan request, run.InFlight),
			latencyUs: map[int64]int64{},
		})
	}
	for _, g := range l.groups {
		go l.collect(g)
	}
	if len(led) > 0 {
		l.inFlight.Add(run.InFlight)
		for range run.InFlight {
			l.submit(bootClock())
		}
		l.inFlight.Wait()
	}
	sum := tally{LatencyUs: [][2]int64{}, Led: [2][]uint64{led, node.led()}}
	for _, g := range l.groups {
		close(g.pending)
		for us, count := range g.latencyUs {
			sum.Ops += count
			sum.LatencyUs = append(sum.LatencyUs, [2]int64{us, count})
		}
		if g.errors > 0 {
			sum.Errors += g.errors
			sum.Error = g.lastError.Error()
		}
	}
	return sum
}

func (l *load) submit(nowNs int64) {
	g, r := l.groups[rand.IntN(len(l.groups))], request{beganNs: nowNs}
	if l.Work == "puts" {
		put := make([]byte, 0, keyBytes+valueBytes)
		key := rand.Uint64N(l.keysPerGroup)
		for _, word := range [...]uint64{g.session.ShardID, key, rand.Uint64(), rand.Uint64()} {
			put = binary.BigEndian.AppendUint64(put, word)
		}
		r.state, r.refusal = g.user.Propose(g.session, put, requestTimeout)
	} else {
		r.state, r.refusal = g.user.ReadIndex(requestTimeout)
	}
	g.pending <- r
}

// collect counts the group's answers, and replaces each request until the window ends.
func (l *load) collect(g *group) {
	within := func(ns int64) bool { return l.StartNs <= ns && ns < l.EndNs }
	for r := range g.pending {
		err := r.wait()
		now := bootClock()
		if err != nil {
			if within(now) || within(r.beganNs) {
				g.errors++
				g.lastError = err
			}
			time.Sleep(errorPause)
			now = bootClock()
		} else if within(now) {
			g.latencyUs[threeDigits(max((now-r.beganNs)/1000, 1))]++
		}
		if now < l.EndNs {
			l.submit(now)
		} else {
			l.inFlight.Done()
		}
	}
}

// wait returns once a put is applied, or a read may be served.
func (r request) wait() error {
	if r.refusal != nil {
		return r.refusal
	}
	result := <-r.state.ResultC()
	r.state.Release()
	if !result.Completed() {
		return fmt.Errorf("not completed (timeout: %t, dropped: %t)", result.Timeout(), result.Dropped())
	}
	return nil
}

// threeDigits rounds down to three significant digits, which keeps the histograms small.
func threeDigits(number int64) int64 {
	if number < 1000 {
		return number
	}
	return threeDigits(number/10) * 10
}

// The node's settings, its groups and their state machine.

package main

import (
	"errors"
	"io"
	"runtime"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/statemachine"
)

const keyBytes, valueBytes = 16, 16

type node struct {
	host                *dragonboat.NodeHost
	id, members, groups uint64
}

// startNode starts a replica of each of the groups 1 to groups. Dragonboat syncs every log write.
func startNode(dir string, addresses []string, id, groups uint64) (*node, error) {
	host, err := dragonboat.NewNodeHost(config.NodeHostConfig{
		NodeHostDir:    dir,
		RaftAddress:    addresses[id-1],
		RTTMillisecond: 100,
		Expert:         tuning(len(addresses)),
	})
	if err != nil {
		return nil, err
	}
	members := map[uint64]dragonboat.Target{}
	for at, address := range addresses {
		members[uint64(at+1)] = address
	}
	newTable := func(_, _ uint64) statemachine.IStateMachine { return table{} }
	for group := uint64(1); group <= groups; group++ {
		err := host.StartReplica(members, false, newTable, config.Config{
			ShardID: group, ReplicaID: id, CheckQuorum: true, HeartbeatRTT: 1, ElectionRTT: 10,
		})
		if err != nil {
			return nil, err
		}
	}
	return &node{host: host, id: id, members: uint64(len(members)), groups: groups}, nil
}

// tuning gives a node one worker of each kind and one Pebble log for each core of its share, so that
// many groups share a sync. On 2 cores this makes 2 to 4 times the puts of the default, 16 of each,
// with 512 or 4,000 in flight. Its other log, Tan, syncs a file for each group and is slower here.
func tuning(nodes int) config.ExpertConfig {
	expert := config.GetDefaultExpertConfig()
	workers := uint64(max(runtime.NumCPU()/nodes, 1))
	expert.Engine.ExecShards = workers
	expert.Engine.CommitShards = workers
	expert.Engine.ApplyShards = workers
	expert.LogDB.Shards = workers
	return expert
}

// led lists the groups that this node leads.
func (n *node) led() []uint64 {
	led := []uint64{}
	for group := uint64(1); group <= n.groups; group++ {
		if leader, _, known, err := n.host.GetLeaderID(group); err == nil && known && leader == n.id {
			led = append(led, group)
		}
	}
	return led
}

// balanceLeaders asks to transfer each group to the node that should lead it, and lists the groups
// that stay. The parent repeats its question until these are all groups.
func (n *node) balanceLeaders() []uint64 {
	staying := []uint64{}
	for _, group := range n.led() {
		if target := group%n.members + 1; target == n.id {
			staying = append(staying, group)
		} else {
			// A transfer that is refused is requested again with the next question.
			_ = n.host.RequestLeaderTransfer(group, target)
		}
	}
	return staying
}

// table is a group's state machine. It has no pointers, so the garbage collector does not scan it.
type table map[[keyBytes]byte][valueBytes]byte

var errUnused = errors.New("the measurement makes no lookups and no snapshots")

func (t table) Update(entry statemachine.Entry) (statemachine.Result, error) {
	t[[keyBytes]byte(entry.Cmd)] = [valueBytes]byte(entry.Cmd[keyBytes:])
	return statemachine.Result{}, nil
}

func (table) Lookup(any) (any, error) { return nil, errUnused }

func (table) SaveSnapshot(io.Writer, statemachine.ISnapshotFileCollection, <-chan struct{}) error {
	return errUnused
}

func (table) RecoverFromSnapshot(io.Reader, []statemachine.SnapshotFile, <-chan struct{}) error {
	return errUnused
}

func (table) Close() error { return nil }

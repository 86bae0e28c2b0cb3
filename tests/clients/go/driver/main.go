// Driver calls the Go libraries for tests/clients/faults, where drivers.py describes the protocol.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"maps"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	master = "mymaster"
	// How long a lock lasts; the same as in workloads.py.
	lease = 8 * time.Second
)

// A client is a connected library: the operations that it offers to the workloads.
type client map[string]func(ctx context.Context, key, value string) (any, error)

var (
	libraries = map[string]func(mode string, addresses []string) (client, error){
		"go-redis": withGoRedis,
		"rueidis":  withRueidis,
		"asynq":    withAsynq,
	}
	clients sync.Map
	// The latest message of each channel.
	messages sync.Map
)

func main() {
	listener, err := net.Listen("tcp", "127.0.0.1:"+os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	for {
		connection, err := listener.Accept()
		if err != nil {
			log.Fatal(err)
		}
		go serve(connection)
	}
}

func serve(connection net.Conn) {
	defer connection.Close()
	requests := bufio.NewScanner(connection)
	if !requests.Scan() {
		return
	}
	operations, err := open(requests.Text())
	fmt.Fprintln(connection, reply(slices.Sorted(maps.Keys(operations)), err))
	for requests.Scan() {
		words := strings.Split(requests.Text(), " ")
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		fmt.Fprintln(connection, reply(operations[words[0]](ctx, words[1], words[2])))
		cancel()
	}
}

func open(line string) (client, error) {
	words := strings.Fields(line)
	connect, _ := clients.LoadOrStore(line, sync.OnceValues(func() (client, error) {
		return libraries[words[0]](words[1], words[3:])
	}))
	return connect.(func() (client, error))()
}

func reply(result any, err error) string {
	if err != nil {
		return "-" + strings.Join(strings.Fields(err.Error()), " ")
	}
	switch result := result.(type) {
	case nil:
		return "+"
	case []string:
		return "+" + strings.Join(result, " ")
	default:
		return fmt.Sprint("+", result)
	}
}

func heard(_ context.Context, channel, _ string) (any, error) {
	message, _ := messages.Load(channel)
	return message, nil
}

// expect compares a result as it is printed.
func expect(what, expected string, got any, err error) error {
	if err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	if fmt.Sprint(got) != expected {
		return fmt.Errorf("%s: expected %s, got %v", what, expected, got)
	}
	return nil
}

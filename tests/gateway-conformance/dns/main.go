// Stands in for CoreDNS as the suite's UDP backend: answers every query, and forwards none.
package main

import (
	"log"

	"github.com/miekg/dns"
)

func main() {
	log.Fatal(dns.ListenAndServe(":53", "udp", dns.HandlerFunc(func(w dns.ResponseWriter, query *dns.Msg) {
		if err := w.WriteMsg(new(dns.Msg).SetReply(query)); err != nil {
			log.Print(err)
		}
	})))
}

# Locks, counters and entries in the cache stores of Rails. ../templates.py describes the input and output.

require 'json'
require 'active_support'
require 'active_support/cache'
require 'active_support/core_ext/numeric/time'

HOUR = 3600
$stdout.sync = true

def say(message) = puts(JSON.generate(message))

def thrice(&) = Array.new(3, &)

def expire
  say 'expire'
  $stdin.gets
end

def use_lock(cache)
  take = proc { cache.write('report', 'mine', unless_exist: true, expires_in: HOUR) ? 'taken' : 'refused' }
  say ['Rails: lock', thrice(&take)]
  cache.delete('report')
  say ['Rails: released lock', thrice(&take)]
  expire
  say ['Rails: expired lock', thrice(&take)]
end

def use_counter(cache)
  # The store for memcached does not create a missing counter.
  hit = proc { cache.increment('hits', 1, expires_in: HOUR) || (cache.write('hits', 1, raw: true, expires_in: HOUR) && 1) }
  say ['Rails: hits', thrice(&hit)]
  cache.delete('hits')
  say ['Rails: hits after a reset', thrice(&hit)]
  expire
  say ['Rails: the next window', [thrice { cache.read('hits', raw: true) }, thrice(&hit)]]
end

def use_clear(name, cache)
  cache.write('views/shop', 'old', expires_in: HOUR)
  yield
  say ["Rails: #{name} of a live entry", cache.fetch('views/shop', expires_in: HOUR) { 'new' }]
  say ["Rails: #{name}, and a new entry", cache.read('views/shop')]
  expire
  yield
  say ["Rails: #{name} of an expired entry", thrice { cache.read('views/shop') }]
end

def redis_store(url)
  # By default the store takes an error for a miss. With a namespace, it clears by SCAN.
  ActiveSupport::Cache.lookup_store(:redis_cache_store, url: url, namespace: 'shop', read_timeout: 60,
                                                        error_handler: ->(exception:, **) { raise exception })
end

def memcached_store(url)
  require 'dalli'
  Dalli.logger = Logger.new($stderr, level: :warn)
  ActiveSupport::Cache.lookup_store(:mem_cache_store, url, socket_timeout: 60)
end

while (url = $stdin.gets(chomp: true))
  is_redis = url.start_with?('redis:')
  cache = is_redis ? redis_store(url) : memcached_store(url)
  use_lock(cache)
  use_counter(cache)
  use_clear('clear', cache) { cache.clear }
  use_clear('delete_matched', cache) { cache.delete_matched('views/*') } if is_redis
  say 'done'
end

# Rails' RedisCacheStore, which cannot extend an expiry.

require "active_support"
require "active_support/cache"
require "openssl"

# Rails treats a failure as a cache miss, and only tells the error handler about it.
errors = []
record_error = ->(exception:, **) { errors << exception }
cache = ActiveSupport::Cache.lookup_store(:redis_cache_store, url: ARGV[0], error_handler: record_error)

$stdout.sync = true
$stdin.each_line do |line|
  command, id = line.split
  answer = nil
  case command
  when "login"
    cache.write(id, id, expires_in: 3600, unless_exist: true)
    answer = id
  when "read", "touch"
    answer = cache.read(id)
  when "logout"
    cache.delete(id)
  end
  puts errors.empty? ? answer : "error #{errors.inspect}"
rescue OpenSSL::SSL::SSLError => error
  # Neither redis-rb 4 nor Rails handles a connection that is lost during the TLS handshake.
  puts "error #{error.inspect}"
ensure
  errors.clear
end

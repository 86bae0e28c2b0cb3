# A Rails site with the recipe in its configuration.

require 'rails'
require 'action_controller/railtie'
require 'active_support/cache/redis_cache_store'
require 'rack/handler/webrick'

class Site < Rails::Application
  config.root = Dir.pwd
  config.load_defaults Rails::VERSION::STRING.to_f
  config.eager_load = false
  config.cache_classes = true
  config.secret_key_base = 'not one'
  config.hosts.clear
  config.logger = Logger.new($stderr)
  config.log_level = :warn
  class_eval File.read('recipe.ruby')
end
Site.initialize!

class SiteController < ActionController::Base
  def visit
    visits = (session[:visits] || 0) + 1
    TCPSocket.open('127.0.0.1', params[:gate], &:read) if params[:gate]
    session[:visits] = visits
    render plain: "#{session[:user] || 'nobody'} #{visits}"
  end

  def user
    render plain: session[:user] || 'nobody'
  end

  def login
    session[:user] = params[:user]
    request.session_options[:renew] = true
    render plain: 'in'
  end

  def logout
    reset_session
    render plain: 'out'
  end
end

Site.routes.draw { %w[visit user login logout].each { |action| get action, controller: :site, action: action } }
Rack::Handler::WEBrick.run(Site.instance, Host: '127.0.0.1', Port: ARGV[0], AccessLog: [])
